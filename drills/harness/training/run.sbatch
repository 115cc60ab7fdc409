#!/bin/bash
# A training job that continues inside its allocation after a fault: a spare node takes the place of a
# lost one. Where no spare is left, Outrider or Slurm queues the job again.
#SBATCH --job-name=llm
# 16 nodes train (--nnodes below). A further one is a spare, if it is free when the job starts.
# With --ntasks-per-node here, Slurm would allocate no more than 16.
#SBATCH --nodes=16-17
#SBATCH --gpus-per-node=8 --exclusive --mem=0
# If gres.conf lists the RDMA devices, request them here too, for example with --gres=nic:8.
#SBATCH --no-kill
#SBATCH --requeue
# By default a requeue empties the log, which shows why the job was requeued.
#SBATCH --open-mode=append
# Two jobs of one name would share their snapshots: the second one waits for the first.
#SBATCH --dependency=singleton

# A requeued job may count its steps from 0 again, and an srun left over from the start before would
# end the step with its number. So skip numbers until the next equals the restart count, modulo 4.
for _ in $(seq $((SLURM_RESTART_COUNT ? 4 : 0))); do
    step=$(srun --nodes=1 --ntasks=1 printenv SLURM_STEP_ID)
    (((step + 1 - SLURM_RESTART_COUNT) % 4)) || break
done
# The tasks of a job array are jobs of their own, unless they run one at a time (--array=1-N%1) to
# continue one run. Witnesses up to 0.3 need the suffix of the ID.
export OUTRIDER_JOB=$SLURM_JOB_NAME${SLURM_ARRAY_TASK_ID:+-$SLURM_ARRAY_TASK_ID}
if [ -n "$SLURM_ARRAY_TASK_ID" ] && scontrol show job "${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID" |
    grep -qw ArrayTaskThrottle=1; then
    export OUTRIDER_JOB=$SLURM_JOB_NAME OUTRIDER_LAUNCH=$SLURM_JOB_ID.task$SLURM_ARRAY_TASK_ID
fi
export OUTRIDER_SNAPSHOTS=/shared/snapshots
# Slurm's WaitTime would end the job after the loss of a launcher. The launchers cannot see srun's
# --wait=0, and check this variable.
export SLURM_WAIT=0
status=$(mktemp "$PWD/.status-$SLURM_JOB_ID-XXXXXX")
# Give the sbatch of --request-spare the partition and time limit of this job, too.
srun --ntasks-per-node=1 --kill-on-bad-exit=0 --no-kill --wait=0 \
    outrider run --nnodes 16 --nproc-per-node 8 --status-file "$status" \
    --request-spare "sbatch --job-name=$OUTRIDER_JOB-spare -N1 --gpus-per-node=8 --exclusive --mem=0" \
    train.py
# srun reports the exit status of a lost node, the file that of the job.
code=$(cat "$status")
rm -f "$status"
# 75: no node was left for a slot.
if [ "$code" = 75 ] && ((SLURM_RESTART_COUNT < 10)); then scontrol requeue "$SLURM_JOB_ID"; fi
exit "${code:-1}"
