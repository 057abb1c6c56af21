# Install the programs that tests run beside our own code, on Debian. Sourced.

_install() {
  apt-get update -qq
  # RUNLEVEL=1 keeps invoke-rc.d from starting services. A package that calls systemd itself may still start its own.
  RUNLEVEL=1 DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@"
}

# _from_conda PROGRAM FOLDER PACKAGE: installs a program that Debian does not package, and adds it to PATH.
_from_conda() {
  local prefix=${XDG_CACHE_HOME:-$HOME/.cache}/patchswarm/$2
  export PATH=$PATH:$prefix/bin
  if ! command -v "$1" >/dev/null; then
    rm -rf "$prefix"
    timeout 300 micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge "$3" ||
      echo "warning: cannot install $3 with micromamba; tests that need it are skipped" >&2
  fi
}

# install_programs: installs those that are missing, which needs root.
install_programs() {
  local each beside=()
  # The status page's browser, a router, a metrics server, a web server, a service manager, a proxy, NAT, a cache and Slurm.
  for each in chromium:chromium haproxy:haproxy prometheus:prometheus nginx:nginx-light systemd-analyze:systemd \
    tinyproxy:tinyproxy-bin nft:nftables varnishd:varnish slurmctld:slurmctld slurmd:slurmd sbatch:slurm-client; do
    command -v "${each%:*}" >/dev/null || beside+=("${each#*:}")
  done
  if ((${#beside[@]})) && ! _install "${beside[@]}"; then
    echo "warning: not installed: ${beside[*]}; tests that need them are skipped" >&2
  fi
  # vLLM's CPU kernels are compiled at its first install, and engines run on Debian's Python in a network namespace.
  if ! dpkg -s g++ python3-dev python3-venv iproute2 >/dev/null 2>&1; then
    _install g++ python3-dev python3-venv iproute2
  fi
  _from_conda weed seaweedfs seaweedfs=4.18
  _from_conda helm helm kubernetes-helm=4.2
}
