# What a script sources first. It sets $root, the checkout, and $venv, which is .venv there or $PATCHSWARM_VENV.
# The scripts need Python 3.11 or newer with venv.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
source "$root/scripts/lib/environment.sh"

venv=${PATCHSWARM_VENV:-.venv}
[[ $venv == /* ]] || venv=$root/$venv
export HF_HUB_DISABLE_TELEMETRY=1

# prepare [torch] [kernels]: fills $venv for development. It also adds the frameworks and compiles the kernels, if named.
prepare() {
  development_environment "$venv" "$root"
  if [[ $* == *torch* ]]; then trainer_packages "$venv"; fi
  if [[ $* == *kernels* ]]; then compile_kernels "$venv"; fi
}

# isolate: makes `exec_module` use a network namespace that has only loopback. The tests start Ray nowhere else.
namespace=()
isolate() {
  export HF_HUB_OFFLINE=1 OMP_NUM_THREADS=1
  namespace=(unshare --map-root-user --net sh -c 'PATH="$PATH:/usr/sbin:/sbin" ip link set lo up && exec "$@"' sh)
}

# exec_module MODULE ARGUMENTS...: replaces this shell with a module of scripts/lib or of $venv.
exec_module() {
  PYTHONPATH=$root/scripts/lib${PYTHONPATH:+:$PYTHONPATH} exec "${namespace[@]}" "$venv/bin/python" -P -m "$@"
}
