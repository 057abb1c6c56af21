#!/bin/bash
# Run one engine under `patchswarm serve` on all nodes of a Slurm job. docs/deploy.md explains it.
#
#     export PATCHSWARM_JOIN_TOKEN=TOKEN PATCHSWARM_SLURM_DIR=/local/$USER/patchswarm
#     sbatch --nodes 2 --gpus-per-node 8 --exclusive --mem 0 --time 24:00:00 serve.sbatch \
#       --site eu-west/b --stream qwen --engine vllm -- --tensor-parallel-size 16
#
# The arguments are those of `serve`. This script adds the home, the ports and the engine's options for several nodes.
#
#SBATCH --job-name=patchswarm-serve
#SBATCH --ntasks-per-node=1
#SBATCH --requeue
#SBATCH --open-mode=append
# The time limit is announced like a preemption: with SIGTERM to the tasks. Keep this 60 s above --grace.
#SBATCH --signal=TERM@120
set -uo pipefail

say() { echo "serve.sbatch: $*" >&2; }

refuse() {
  say "$*"
  exit 2
}

# Print this job's ID for Slurm's commands. In a job array, one element's SLURM_JOB_ID would name the whole array.
job_id() { echo "${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}${SLURM_ARRAY_TASK_ID:+_$SLURM_ARRAY_TASK_ID}"; }

# Print the first of $1 TCP ports in a row on which nothing listens, from $2 to $2 + 9999. $3 says where to start.
free_ports() {
  local count=$1 used try first port
  used=$(cat /proc/net/tcp /proc/net/tcp6 2>/dev/null | awk '$4 == "0A" {sub(/.*:/, "", $2); printf " %s", $2}')
  for try in {0..99}; do
    first=$(($2 + ($3 + try) % (10000 / count) * count))
    for ((port = first; port < first + count; port++)); do
      [[ $used == *" $(printf %04X "$port")"* ]] && continue 2
    done
    echo "$first"
    return
  done
  refuse "$SLURMD_NODENAME has no $count free ports from $2 on"
}

# Set `home` to the first home on this node that no other job uses, and lock it for as long as this task runs.
take_home() {
  local root=$PATCHSWARM_SLURM_DIR number lock owner
  (umask 077 && mkdir -p "$root") || refuse "cannot create $root on $SLURMD_NODENAME"
  [[ -O $root ]] || refuse "$root on $SLURMD_NODENAME belongs to another user"
  ln -sT "$SLURMD_NODENAME" "$root/node" 2>/dev/null
  owner=$(readlink "$root/node") || refuse "cannot write to $root on $SLURMD_NODENAME"
  [[ $owner == "$SLURMD_NODENAME" ]] ||
    refuse "$SLURMD_NODENAME sees the $root of $owner; set PATCHSWARM_SLURM_DIR to a folder on each node's own disk"
  exec {lock}<"$root" && flock --shared --wait 2 "$lock" # systemd-tmpfiles skips a locked folder
  for number in {0..63}; do
    home=$root/$number
    exec {lock}>>"$home.lock" && flock --nonblock "$lock" && return
    exec {lock}>&-
  done
  refuse "cannot lock a home in $root on $SLURMD_NODENAME"
}

# Run `serve` on one node. $1 lists the job's nodes by rank, and the rest are its arguments.
task() {
  local home rank=0 node address port own=() ranked=() pid stopping='' code
  for node in $1; do
    [[ $node == "$SLURMD_NODENAME" ]] && break
    rank=$((rank + 1))
  done
  shift
  if ((SLURM_JOB_NUM_NODES > 1)); then
    ranked=(--node-rank "$rank")
    # The engines would take the address of the default route, which compute nodes often lack.
    address=$(own_address)
    export VLLM_HOST_IP=${VLLM_HOST_IP:-$address} SGLANG_HOST_IP=${SGLANG_HOST_IP:-$address}
  fi
  trap 'stopping=yes' TERM
  # The engine needs all of its nodes, so the end of one task stops the others.
  trap '[[ $stopping ]] || scancel --signal=TERM "$(job_id).$SLURM_STEP_ID" 2>/dev/null' EXIT
  take_home
  port=$(free_ports 2 20000 "$SLURM_JOB_ID") || exit
  own=(--home "$home" --gateway-listen "127.0.0.1:$port")
  # A new home needs a port, and so does one that `serve` replaces because a cleaner has taken its files.
  ls "$home"/{format,config.toml,catalog.sqlite,keys/{node.key,node.crt,ca.crt,membership}} &>/dev/null ||
    own+=(--listen "0.0.0.0:$((port + 1))")
  patchswarm serve "${own[@]}" "$@" "${ranked[@]}" &
  pid=$!
  # Slurm repeats SIGTERM when the grace time ends. A second signal would make `serve` drop its requests.
  trap 'trap : TERM; stopping=yes; kill -TERM "$pid" 2>/dev/null' TERM
  [[ $stopping ]] && kill -TERM $$
  wait_for "$pid"
  [[ $stopping && $code == 143 ]] && exit 0 # it had not started to serve
  exit "$code"
}

# Set `code` to the exit code of the child $1. A trapped signal ends `wait` early.
wait_for() {
  while kill -0 "$1" 2>/dev/null; do wait "$1"; done
  wait "$1"
  code=$?
}

# Print the address at which the other nodes reach this one. Debian resolves a host's own name to loopback.
own_address() {
  local name
  name=$(scontrol show node "$SLURMD_NODENAME" | grep -oP '\bNodeAddr=\K\S+')
  { getent ahosts "$name" | cut -d' ' -f1 && hostname -I | tr ' ' '\n'; } | grep -vE '^(127\.|::1$|fe80:|$)' | head -1
}

[[ ${SLURM_JOB_ID:-} ]] || refuse "submit this script with sbatch"
[[ ${PATCHSWARM_SLURM_DIR:-} == /* ]] || refuse "set PATCHSWARM_SLURM_DIR to an absolute path on each node's own disk"
command -v patchswarm >/dev/null || refuse "patchswarm is not on PATH; activate its environment before sbatch"
unset PATCHSWARM_SOCKET # that of the submitting host

options=() engine=${PATCHSWARM_SERVE_ENGINE:-} previous=''
while (($#)) && [[ $1 != -- ]]; do
  case $1 in
    --join | --join=*) refuse "other users can read a job's arguments; give the token in PATCHSWARM_JOIN_TOKEN" ;;
    --home | --home=* | --socket | --socket=*) refuse "leave out ${1%%=*}; the homes are in PATCHSWARM_SLURM_DIR" ;;
    --engine=*) engine=${1#*=} ;;
  esac
  [[ $previous == --engine ]] && engine=$1
  options+=("$1") previous=$1
  shift
done
(($#)) && shift

# This node gets rank 0, because the ports are known to be free here.
nodes="$SLURMD_NODENAME $(scontrol show hostnames "$SLURM_JOB_NODELIST" | grep -vxF "$SLURMD_NODENAME")"
spanning=()
if ((SLURM_JOB_NUM_NODES > 1)); then
  address=$(own_address)
  [[ $address ]] || refuse "$SLURMD_NODENAME has no address that the other nodes can reach"
  # The group port is part of the model's path, under which the delta check and compiled kernels are cached. So it is
  # the same after a requeue and, if no other job can share the nodes, for all of the user's jobs.
  seed=$SLURM_JOB_ID
  [[ $(scontrol show job "$(job_id)") == *OverSubscribe=NO* ]] && seed=$UID
  port=$(free_ports 100 10000 "$seed") || exit # SGLang takes a port for each rank, after the one that it is given
  options=(--group-port "$port" "${options[@]}")
  # Only this job's tasks may take a rank, although other jobs have the same join token.
  PATCHSWARM_GROUP_TOKEN=$(head -c 24 /dev/urandom | base64) || refuse "cannot make a token for the job's nodes"
  export PATCHSWARM_GROUP_TOKEN
  spanning=(--nnodes "$SLURM_JOB_NUM_NODES")
  if [[ $engine == sglang ]]; then
    [[ $address == *:* ]] && address=[$address]
    spanning+=(--dist-init-addr "$address:$((port + 2))")
  else
    spanning+=(--master-addr "$address" --master-port $((port + 2)) --data-parallel-rpc-port $((port + 1)))
  fi
fi

scontrol show config | grep -E '^ProctrackType +=' | grep -qE 'linuxproc|pgid' &&
  say "warning: this cluster's ProctrackType signals more than the tasks, so requests may be cut off when the job stops"

# If this shell ended on SIGTERM, Slurm would kill the tasks. They get their own signal.
trap : TERM
srun --ntasks="$SLURM_JOB_NUM_NODES" --ntasks-per-node=1 --cpu-bind=none --mpi=none --export=ALL --propagate=NONE \
  --label --kill-on-bad-exit=0 --wait=120 \
  bash -uc "$(declare -f say refuse job_id free_ports take_home own_address task wait_for); task \"\$@\"" bash \
  "$nodes" "${options[@]}" -- "${spanning[@]}" "$@" &
wait_for $!

# A requeued job starts from the top, perhaps on other nodes, so its failures are counted in its working directory.
counter=.patchswarm-$SLURM_JOB_ID.failures failures=0
((${SLURM_RESTART_COUNT:-0})) && [[ -s $counter ]] && failures=$(<"$counter")
rm -f "$counter"
job=$(scontrol show job "$(job_id)")
[[ $job =~ JobState=(COMPLETING|CANCELLED|PENDING|TIMEOUT) ]] && exit "$code" # Slurm has cancelled or requeued it
case $code in
  2 | 3 | 4 | 8 | 12 | 126 | 127) # the command line, the input, the home, the token or the engine
    say "not requeueing: another run would end with code $code too"
    exit "$code"
    ;;
esac
if [[ $job =~ PreemptTime=[0-9] ]]; then
  say "requeueing after a preemption" # Slurm would take a job that ends within its grace time as finished
elif ((code == 0 && SECONDS >= 600)); then
  say "requeueing"
elif ((++failures < 3)) && echo "$failures" >"$counter"; then
  say "requeueing after code $code and $SECONDS s"
else
  say "not requeueing: $failures runs in a row failed or ended within ten minutes, the last with code $code"
  exit $((code ? code : 1))
fi
scontrol requeue Incomplete "$(job_id)" # "Incomplete" leaves a job alone that has just been cancelled
