# Virtual environments for the scripts: made once, refilled only when what they are made from changed. Sourced.

_locks=$(cd "$(dirname "${BASH_SOURCE[0]}")/../locks" && pwd)

# find_python: prints the first Python 3.11 or newer, one that can make environments if there is any; $PYTHON wins.
# The system's own goes before others on PATH: it is built with profile-guided optimisation, as those that pyenv builds
# are not, and runs a daemon's event loop a sixth faster.
find_python() {
  local candidate needed system
  system=$(PATH=$(getconf PATH); command -v python3) || true
  for needed in 'import ensurepip' 'pass'; do
    for candidate in "${PYTHON:-}" "$system" python3 python3.14 python3.13 python3.12 python3.11; do
      if [[ -n $candidate ]] && "$candidate" -c "import sys; sys.version_info < (3, 11) and sys.exit(1); $needed" \
        2>/dev/null; then
        echo "$candidate"
        return
      fi
    done
  done
  echo "no Python 3.11 or newer found: install python3.11, or name one with PYTHON=/path/to/python3" >&2
  return 1
}

# is_filled VENV STAMP FINGERPRINT: whether `fill_environment` was done for the same.
is_filled() {
  [[ -f $1/.$2 && $(<"$1/.$2") == "$3" ]]
}

# fill_environment VENV STAMP FINGERPRINT PIP_ARGUMENTS...: makes VENV where it is missing and runs `pip install` in it,
# unless that was done for the same fingerprint. The stamp is written last, so a cut run starts over.
fill_environment() {
  local venv=$1 stamp=$2 fingerprint=$3 python
  shift 3
  if [[ ! -x $venv/bin/pip ]]; then
    python=$(find_python) || return
    if ! "$python" -m venv "$venv"; then
      echo "cannot make a virtual environment in $venv: install your system's python3-venv package" >&2
      return 1
    fi
  fi
  if ! is_filled "$venv" "$stamp" "$fingerprint"; then
    rm -f "$venv/.$stamp"
    echo "installing into $venv: $stamp" >&2
    "$venv/bin/python" -m pip install --quiet --disable-pip-version-check "$@" || return
    echo "$fingerprint" >"$venv/.$stamp"
  fi
}

# fill_locked VENV LOCK [PIP_ARGUMENTS...]: fills VENV from scripts/locks/LOCK.txt; a file with another hash is refused.
fill_locked() {
  local venv=$1 lock=$2
  shift 2
  fill_environment "$venv" "$lock" "$(cksum <"$_locks/$lock.txt")" --require-hashes --requirement "$_locks/$lock.txt" "$@"
}

# fill_project VENV FINGERPRINT PROJECT...: installs the project into VENV, which holds all that it needs. Neither it nor
# its build fetches anything.
fill_project() {
  local venv=$1 fingerprint=$2
  shift 2
  fill_environment "$venv" project "$fingerprint" --no-deps --no-build-isolation "$@"
}

# development_environment VENV ROOT: the checkout at ROOT, editable, with everything that its tests and benches need.
# Its modules are compiled here: where PYTHONDONTWRITEBYTECODE is set, every daemon that a test starts would do it again.
development_environment() {
  fill_locked "$1" dev || return
  fill_project "$1" "$(cksum <"$2/pyproject.toml")" --editable "$2" || return
  "$1/bin/python" -m compileall -q "$2"/{protocol,storage,daemon,*.py}
}

# trainer_packages VENV: adds torch and the real frameworks that tests run, as listed in scripts/frameworks.txt.
trainer_packages() {
  local pins=$_locks/../constraints.txt wanted=$_locks/../frameworks.txt
  fill_environment "$1" frameworks "$(cat "$pins" "$wanted" | cksum)" --constraint "$pins" --requirement "$wanted"
}

# with_includes FILE: prints a requirements file, and then those that it includes.
with_includes() {
  local included
  cat "$1"
  sed -n 's/^--requirement //p' "$1" | while read -r included; do with_includes "$(dirname "$1")/$included"; done
}

# framework_environment NAME VENV: prints a cached environment that adds a training framework to the packages of VENV,
# which `trainer_packages` has filled. It installs scripts/environments/NAME.txt, and NAME.no-deps.txt without
# dependencies. Its own packages go before those of VENV, and `patchswarm` is the checkout that last asked for it.
# Two scripts may ask for the same one at once.
framework_environment() (
  local environment=${XDG_CACHE_HOME:-$HOME/.cache}/patchswarm/$1 wanted=$_locks/../environments/$1 project packages
  project=$(cd "$2" && pwd) || return
  mkdir -p "$environment" && exec 9>"$environment/.lock" && flock 9 || return
  [[ -x $environment/bin/pip ]] || "$project/bin/python" -m venv "$environment" || return
  ln -sf "$project/bin/patchswarm" "$environment/bin/"
  packages=$("$environment/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))') || return
  {
    "$project/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))'
    realpath "$_locks/../../.tooling"
  } >"$packages/project.new" && mv "$packages"/project.{new,pth} || return
  fill_environment "$environment" requirements "$(with_includes "$wanted.txt" | cksum)" \
    --no-compile --requirement "$wanted.txt" >&2 || return
  fill_environment "$environment" no-deps "$(with_includes "$wanted.no-deps.txt" | cksum)" \
    --no-compile --no-deps --requirement "$wanted.no-deps.txt" >&2 || return
  echo "$environment"
)

# verl_environment VENV [megatron|vision]: as framework_environment, for the newest tested verl or for
# $PATCHSWARM_VERL_RELEASE, which needs its own files in scripts/environments.
verl_environment() {
  local name=verl${PATCHSWARM_VERL_RELEASE:+-$PATCHSWARM_VERL_RELEASE}${2:+-$2}
  if [[ ! -f $_locks/../environments/$name.txt ]]; then
    echo "there is no scripts/environments/$name.txt: unset PATCHSWARM_VERL_RELEASE" >&2
    return 1
  fi
  framework_environment "$name" "$1"
}

# compile_kernels VENV: has numba compile all kernels into its cache, once and on all cores, instead of in every daemon.
compile_kernels() {
  "$1/bin/python" -P -c 'from patchswarm.daemon.cli.compile import compile_for; compile_for()'
}

# Torch's side is pinned but not hashed: its builds come from other places for each platform.
#
# engine_environment: prints the environment with torch and transformers, .engine/venv or $PATCHSWARM_ENGINE_VENV, made
# where it is missing. From the repository's root.
engine_environment() {
  local venv=${PATCHSWARM_ENGINE_VENV:-.engine/venv}
  fill_environment "$venv" engine "$(cat pyproject.toml scripts/constraints.txt | cksum)" \
    --constraint scripts/constraints.txt --editable '.[torch]' transformers openai \
    pytest pytest-asyncio pytest-timeout hypothesis >&2 || return
  compile_kernels "$venv" >&2 || return
  echo "$venv"
}
