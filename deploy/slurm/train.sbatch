#!/bin/bash
# A training job that Outrider can bring back: the host file keeps every rank in its slot, whatever
# node the slot is on.
#SBATCH --job-name=llm
#SBATCH --nodes=16
#SBATCH --ntasks-per-node=8
#SBATCH --gpus-per-node=8 --exclusive --mem=0
# If gres.conf lists the RDMA devices, request them here too, for example with --gres=nic:8.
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
ranks=/shared/outrider/ranks/$OUTRIDER_JOB
# Outrider writes one node a line, in rank order, and what is the same for all ranks (fence,
# WORLD_SIZE). Both count for this submission only.
how=
MASTER_ADDR=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
if grep -qsx "OUTRIDER_LAUNCH=$SLURM_JOB_ID" "$ranks.env" && [ -e "$ranks.slots" ]; then
    launch=${OUTRIDER_LAUNCH:-$SLURM_JOB_ID}
    set -a
    . "$ranks.env"
    set +a
    OUTRIDER_LAUNCH=$launch
    SLURM_HOSTFILE=$(mktemp)
    export SLURM_HOSTFILE
    trap 'rm -f "$SLURM_HOSTFILE"' EXIT
    # Ranks stay on the nodes that the job has again. Its new nodes take the others' ranks.
    scontrol show hostnames "$SLURM_JOB_NODELIST" | awk '
        !pass { nodes[NR] = $0; place[$0] = $0; next }
        pass == 1 { planned[$0]; next }
        !($0 in place) { while (nodes[++i] in planned); place[$0] = nodes[i] }
        { print place[$0] }' - pass=1 "$ranks.slots" pass=2 "$ranks.slots" > "$SLURM_HOSTFILE"
    MASTER_ADDR=$(head -n 1 "$SLURM_HOSTFILE")
    how=--distribution=arbitrary
fi
export MASTER_ADDR
# Slurm may have requeued the job by itself since: its own count holds.
export OUTRIDER_ATTEMPT=$((SLURM_RESTART_COUNT + 1))
# A new port for each attempt: no rank of an old attempt can join the new store.
export MASTER_PORT=$((29400 + SLURM_RESTART_COUNT % 64))
# Each node's agent has its own socket ([agent] run_dir).
srun $how --wait=0 bash -c 'export OUTRIDER_AGENT=/run/outrider/$SLURMD_NODENAME/agent.sock \
    OUTRIDER_SLOT=$SLURM_PROCID RANK=$SLURM_PROCID WORLD_SIZE=$SLURM_NTASKS \
    LOCAL_RANK=$SLURM_LOCALID; exec python train.py'
