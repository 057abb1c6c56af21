# A Ray trainer for KubeRay, in the namespace of the release "run". Change the lines marked EDIT.
# Every Ray node runs under `patchswarm train`, so the driver and each actor use the daemon in their own pod.
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: trainer
  annotations: {ray.io/overwrite-container-cmd: "true"}
spec:
  entrypoint: python train.py # EDIT
  submissionMode: HTTPMode # the default submitter pod does not meet the restricted profile
  backoffLimit: 10 # each retry has a new Ray cluster, so train.py must save and load its own checkpoints
  shutdownAfterJobFinishes: true
  rayClusterSpec:
    rayVersion: 2.61.0 # EDIT: the Ray in the image
    authOptions: {mode: token} # whoever can submit a Ray job can publish; needs Ray 2.52 and KubeRay 1.5.1
    headGroupSpec:
      rayStartParams: {}
      template:
        spec: &pod
          terminationGracePeriodSeconds: 600 # the pod ends as soon as its last step has left
          shareProcessNamespace: true # as PID 1, Python would miss a SIGTERM while it starts
          enableServiceLinks: false
          tolerations: [{key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}]
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001 # or any other user who can read the image's Python
            runAsGroup: 10001
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          volumes:
            - {name: scratch, emptyDir: {}}
          containers:
            - name: ray
              image: registry.example.com/trainer:1 # EDIT: your trainer's image, with patchswarm installed
              command: [patchswarm, train, --dir=/scratch/patchswarm, --reconfigure, --, bash, -c]
              args: ['ulimit -n 65536; eval "exec $KUBERAY_GEN_RAY_START_CMD"']
              resources: # EDIT: the disk needs 3.35 times this pod's share of the model, plus what the trainer downloads
                requests: {cpu: 32, ephemeral-storage: 100Gi}
                limits: {nvidia.com/gpu: 8}
              envFrom:
                - configMapRef: {name: run-trainer} # EDIT: RELEASE-trainer. With a mirror, add its secretRef.
              env:
                - name: PATCHSWARM_JOIN_TOKEN
                  valueFrom: {secretKeyRef: {name: run-publish, key: token}} # EDIT: RELEASE-publish
                - name: PATCHSWARM_JOB # a new Ray cluster supersedes all earlier ones
                  valueFrom: {fieldRef: {fieldPath: "metadata.labels['ray.io/cluster']"}}
                - name: PATCHSWARM_POD # a new Ray job supersedes the earlier ones of this cluster
                  valueFrom: {fieldRef: {fieldPath: metadata.uid}}
                - {name: HOME, value: /scratch}
                - {name: USER, value: trainer} # torch needs a name, and the image may have none for this user
              startupProbe: # Ray starts only once patchswarm's head is up
                tcpSocket: {port: 52365}
                periodSeconds: 5
                failureThreshold: 400
              securityContext:
                allowPrivilegeEscalation: false
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: scratch, mountPath: /scratch}
    workerGroupSpecs:
      - groupName: workers
        replicas: 1 # EDIT: the pods besides Ray's head, which trains too
        rayStartParams: {}
        template: {spec: *pod}
