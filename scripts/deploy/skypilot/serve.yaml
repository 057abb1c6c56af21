# A rollout host on a rented machine. It only dials out, so it needs no open port. See docs/deploy.md.
name: patchswarm-serve

resources:
  accelerators: H100:1
  disk_size: 256 # GB: 2.35 x the model, plus the system and the engine
  disk_tier: best

workdir: . # the root of a checkout

envs:
  STREAM: null # required
  SITE: rented
  ENGINE_ARGUMENTS: "" # split at spaces

secrets:
  PATCHSWARM_JOIN_TOKEN: null # from --secret

# SkyPilot brings uv. Its own Python is too old.
setup: |
  set -e
  export PATH=$PATH:~/.local/bin
  uv venv --allow-existing --python 3.12 ~/engine
  uv pip install --python ~/engine --reinstall-package patchswarm vllm==0.36.0 .

run: |
  cd ~
  export PATH=~/engine/bin:$PATH
  exec patchswarm serve --reconfigure --listen '' --site "$SITE" --stream "$STREAM" --engine vllm -- \
    --tensor-parallel-size "$SKYPILOT_NUM_GPUS_PER_NODE" $ENGINE_ARGUMENTS
