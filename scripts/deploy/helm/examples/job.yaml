# A torchrun trainer on several pods, in the namespace of the release "run". Change the lines marked EDIT.
# When a pod fails, all ranks start again, so train.py must save and load its own checkpoints.
# A second trainer in the namespace needs another name in the Service, its selector, the Job, subdomain and --master-addr.
apiVersion: v1
kind: Service
metadata: {name: trainer}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {batch.kubernetes.io/job-name: trainer}
---
apiVersion: batch/v1
kind: Job
metadata: {name: trainer}
spec:
  completionMode: Indexed
  completions: &pods 2 # EDIT, together with --nnodes
  parallelism: *pods
  backoffLimit: 1000 # one failure counts once for each pod
  template:
    spec:
      subdomain: trainer
      restartPolicy: OnFailure
      terminationGracePeriodSeconds: 600 # the pod ends as soon as its last step has left
      shareProcessNamespace: true # as PID 1, Python would miss a SIGTERM while it starts
      automountServiceAccountToken: false
      enableServiceLinks: false
      tolerations: [{key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}]
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001 # or any other user who can read the image's Python
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: trainer
          image: registry.example.com/trainer:1 # EDIT: your trainer's image, with patchswarm installed
          command:
            - patchswarm
            - train
            - --dir=/scratch/patchswarm
            - --reconfigure
            - --
            - torchrun
            - --nnodes=2 # EDIT
            - --nproc-per-node=gpu
            - --node-rank=$(INDEX)
            - --master-addr=trainer-0.trainer
          args: [train.py] # EDIT
          resources: # EDIT: the disk needs 3.35 times this pod's share of the model, plus what the trainer downloads
            requests: {ephemeral-storage: 100Gi}
            limits: {nvidia.com/gpu: 8}
          envFrom:
            - configMapRef: {name: run-trainer} # EDIT: RELEASE-trainer. With a mirror, add its secretRef.
          env:
            - name: PATCHSWARM_JOIN_TOKEN
              valueFrom: {secretKeyRef: {name: run-publish, key: token}} # EDIT: RELEASE-publish
            - name: PATCHSWARM_JOB # a new Job supersedes all earlier ones
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/controller-uid']"}}
            - name: PATCHSWARM_POD # a new pod supersedes the one that it replaces
              valueFrom: {fieldRef: {fieldPath: metadata.uid}}
            - name: INDEX
              valueFrom: {fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}}
            - {name: HOME, value: /scratch}
            - {name: USER, value: trainer} # torch needs a name, and the image may have none for this user
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: scratch, mountPath: /scratch}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - {name: scratch, emptyDir: {}}
        - {name: shm, emptyDir: {medium: Memory}}
