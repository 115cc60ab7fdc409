#!/bin/bash
# A training job that Outrider can bring back: the host file keeps every rank in its slot, whatever
# node the slot is on.
#SBATCH --job-name=llm
#SBATCH --nodes=16
#SBATCH --ntasks-per-node=8
#SBATCH --gpus-per-node=8 --exclusive --mem=0
#SBATCH --requeue
# Two jobs of one name would share their snapshots: the second one waits for the first.
#SBATCH --dependency=singleton

# A requeued job counts its steps from 0 again, and an srun left over from the start before would end
# the step with its number. So skip some numbers.
for _ in $(seq $((SLURM_RESTART_COUNT % 4))); do srun --nodes=1 --ntasks=1 sh -c true; done
# The tasks of a job array are jobs of their own, unless they run one at a time (--array=1-N%1) to
# continue one run. Their IDs do not grow: the last task has the lowest.
export OUTRIDER_JOB=$SLURM_JOB_NAME${SLURM_ARRAY_TASK_ID:+-$SLURM_ARRAY_TASK_ID}
if [ -n "$SLURM_ARRAY_TASK_ID" ] && scontrol show job "${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID" |
    grep -qw ArrayTaskThrottle=1; then
    export OUTRIDER_JOB=$SLURM_JOB_NAME OUTRIDER_LAUNCH=$SLURM_JOB_ID.task$SLURM_ARRAY_TASK_ID
fi
export OUTRIDER_SNAPSHOTS=/shared/snapshots
ranks=/shared/outrider/ranks/$OUTRIDER_JOB
# Outrider writes one node a line, in rank order, and what is the same for all ranks (fence,
# MASTER_ADDR, WORLD_SIZE). Both count for this submission only. Where Slurm has chosen other nodes,
# the ranks are placed in their order.
how=
if grep -qsx "OUTRIDER_LAUNCH=$SLURM_JOB_ID" "$ranks.env"; then
    launch=${OUTRIDER_LAUNCH:-$SLURM_JOB_ID}
    set -a
    . "$ranks.env"
    set +a
    OUTRIDER_LAUNCH=$launch
    if cmp -s <(sort -u "$ranks.hosts") <(scontrol show hostnames "$SLURM_JOB_NODELIST" | sort -u); then
        export SLURM_HOSTFILE=$ranks.hosts
        how=--distribution=arbitrary
    fi
fi
if [ -z "$how" ]; then
    MASTER_ADDR=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
fi
export MASTER_ADDR
# Slurm may have requeued the job by itself since: its own count holds.
export OUTRIDER_ATTEMPT=$((SLURM_RESTART_COUNT + 1))
# A new port for each attempt: no rank of an old attempt can join the new store.
export MASTER_PORT=$((29400 + SLURM_RESTART_COUNT % 64))
# Each node's agent has its own socket ([agent] run_dir); it answers root and those that [agent] users
# names.
srun $how bash -c 'export OUTRIDER_AGENT=/run/outrider/$SLURMD_NODENAME/agent.sock \
    OUTRIDER_SLOT=$SLURM_PROCID RANK=$SLURM_PROCID WORLD_SIZE=$SLURM_NTASKS \
    LOCAL_RANK=$SLURM_LOCALID; exec python train.py'
