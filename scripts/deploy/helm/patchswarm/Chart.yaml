apiVersion: v2
name: patchswarm
description: A head, routers and rollout hosts that serve an RL trainer's latest weights
type: application
version: 0.6.0
kubeVersion: ">=1.29.0-0" # for sidecars, ReadWriteOncePod and the label with a pod's index
