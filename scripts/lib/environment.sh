# Virtual environments for the scripts: made once, refilled only when what they are made from changed. Sourced.

_locks=$(cd "$(dirname "${BASH_SOURCE[0]}")/../locks" && pwd)
_preferred=python$(<"$_locks/../../.python-version")

# _first_python CANDIDATES...: prints the first that is Python 3.11 or newer, one that can make environments if there is any.
_first_python() {
  local candidate needed
  for needed in 'import ensurepip' 'pass'; do
    for candidate; do
      if [[ -n $candidate ]] && "$candidate" -c "import sys; sys.version_info < (3, 11) and sys.exit(1); $needed" \
        2>/dev/null; then
        echo "$candidate"
        return
      fi
    done
  done
  echo "no Python 3.11 or newer found: install $_preferred, or name one with PYTHON=/path/to/python3" >&2
  return 1
}

# _of_system NAME: prints the path of the system's own command, if it has one.
_of_system() (
  PATH=$(getconf PATH)
  command -v "$1" || true
)

# find_python: prints $PYTHON, else the version in .python-version, else any other that is supported.
find_python() {
  _first_python "${PYTHON:-}" "$_preferred" python3 "$(_of_system python3)" python3.{15..11}
}

# service_python: as find_python, but the system's own goes first, because a service cannot read a user's home.
service_python() {
  _first_python "${PYTHON:-}" "$(_of_system "$_preferred")" "$(_of_system python3)" "$_preferred" python3 python3.{15..11}
}

# oldest_python: prints the oldest supported Python of this machine. Engines and training frameworks run on it: verl
# needs one before 3.13, and SGLang and Megatron one before 3.14. The system's own goes first, because a shim of pyenv
# with the same name refuses to run under .python-version.
oldest_python() {
  local name candidates=()
  for name in python3.{11..13}; do
    candidates+=("$(_of_system "$name")" "$name")
  done
  _first_python "${candidates[@]}" "$(find_python)"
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
    # The real path, because other users cannot follow one of pyenv's links in a home.
    python=$(find_python) && python=$("$python" -c 'import os, sys; print(os.path.realpath(sys.executable))') || return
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

# oldest_environment: prints a cached environment like that of scripts/test, but with `oldest_python`. It holds the
# checkout that last asked for it.
oldest_environment() (
  local environment=${XDG_CACHE_HOME:-$HOME/.cache}/patchswarm/oldest checkout
  checkout=$(realpath "$_locks/../..")
  mkdir -p "$environment" && exec 9>"$environment/.lock" && flock 9 || return
  PYTHON=$(oldest_python) || return
  {
    fill_locked "$environment" dev &&
      fill_project "$environment" "$(cksum <"$checkout/pyproject.toml")$checkout" --editable "$checkout" &&
      trainer_packages "$environment" && compile_kernels "$environment"
  } >&2 || return
  echo "$environment"
)

# framework_environment NAME VENV: prints a cached environment that adds a training framework to `oldest_environment`.
# It installs scripts/environments/NAME.txt, and NAME.no-deps.txt without dependencies. Its own packages go first, and
# its command `patchswarm` is that of VENV. Two scripts may ask for the same one at once.
framework_environment() (
  local environment=${XDG_CACHE_HOME:-$HOME/.cache}/patchswarm/$1 wanted=$_locks/../environments/$1
  local project base packages
  project=$(cd "$2" && pwd) && base=$(oldest_environment) || return
  mkdir -p "$environment" && exec 9>"$environment/.lock" && flock 9 || return
  [[ -x $environment/bin/pip ]] || "$base/bin/python" -m venv "$environment" || return
  ln -sf "$project/bin/patchswarm" "$environment/bin/"
  packages=$("$environment/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))') || return
  {
    "$base/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))'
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
