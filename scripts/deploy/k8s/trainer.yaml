# What a trainer's pod needs to publish through the head. Merge it into the pod of the rank that publishes.
apiVersion: v1
kind: Pod
metadata:
  name: trainer
spec:
  restartPolicy: Never
  affinity:
    podAffinity: # a Unix socket works within one node only
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {app.kubernetes.io/name: patchswarm, app.kubernetes.io/component: head}
  tolerations:
    - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
  securityContext:
    supplementalGroups: [10001]
  containers:
    - name: trainer
      image: your-trainer # with the patchswarm package; staged weights count towards its memory
      env:
        - {name: PATCHSWARM_SOCKET, value: /run/patchswarm/patchswarm.sock}
      volumeMounts:
        - {name: socket, mountPath: /run/patchswarm}
        - {name: slots, mountPath: /slots}
        - {name: checkpoints, mountPath: /checkpoints}
  volumes:
    - name: socket
      hostPath: {path: /run/patchswarm-head, type: Directory}
    - name: slots
      hostPath: {path: /dev/shm/patchswarm-head, type: Directory}
    - name: checkpoints
      persistentVolumeClaim: {claimName: checkpoints}
