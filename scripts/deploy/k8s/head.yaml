# The head: it publishes and enrolls. One pod, its home on a volume of its own. docs/deploy.md says what to change.
apiVersion: v1
kind: Service
metadata:
  name: patchswarm-head
  labels: {app.kubernetes.io/name: patchswarm, app.kubernetes.io/component: head}
spec:
  # No virtual address: the pod keeps one name, and nodes dial it before it is ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: patchswarm, app.kubernetes.io/component: head}
  ports:
    - {name: fleet, port: 7340, targetPort: fleet}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: patchswarm-head
  labels: {app.kubernetes.io/name: patchswarm, app.kubernetes.io/component: head}
spec:
  serviceName: patchswarm-head
  replicas: 1 # a second pod would replace the first, or begin another cluster
  selector:
    matchLabels: {app.kubernetes.io/name: patchswarm, app.kubernetes.io/component: head}
  template:
    metadata:
      labels: {app.kubernetes.io/name: patchswarm, app.kubernetes.io/component: head}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 40 # a gateway inside the daemon needs its grace period
      nodeSelector: {patchswarm/head: "true"} # the node where the trainer's publishing rank runs
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: folders # gives the host directories to the daemon's user
          image: patchswarm:0.4.0
          command: ["/bin/sh", "-ec", "install -d -m 0750 -o 10001 -g 10001 /host/socket /host/slots"]
          resources: {requests: {cpu: 10m, memory: 16Mi}, limits: {memory: 64Mi}}
          securityContext:
            runAsNonRoot: false
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [CHOWN, FOWNER, DAC_OVERRIDE]}
          volumeMounts:
            - {name: socket, mountPath: /host/socket}
            - {name: slots, mountPath: /host/slots}
        - name: init # keeps an existing home, and leaves an empty one to the backup if there is one
          image: patchswarm:0.4.0
          command: ["/bin/sh", "-ec", 'test -e "$PATCHSWARM_HOME/format" || test -e /backup/head.tar.gz || patchswarm init']
          env: &environment
            - {name: PATCHSWARM_INIT_SITE, value: us-east/provider-a}
            - {name: PATCHSWARM_INIT_LISTEN, value: "0.0.0.0:7340"}
            - {name: PATCHSWARM_INIT_ADVERTISE, value: "patchswarm-head-0.patchswarm-head:7340"}
            - {name: PATCHSWARM_INIT_SLOT_DIR, value: /slots}
            - {name: PATCHSWARM_INIT_SOCKET, value: /run/patchswarm/patchswarm.sock}
            - {name: PATCHSWARM_INIT_MODEL_SIZE, value: 16GB}
          # Slots on tmpfs count as memory: 3 x the model, plus 10% of it, plus 2 GiB. Pods above their request are
          # evicted first, so it equals the limit. This container shares the limit in order to check the fit.
          resources: &resources {requests: {cpu: "2", memory: 50Gi}, limits: {memory: 50Gi}}
          securityContext: &hardened
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: &mounts
            - {name: home, mountPath: /var/lib/patchswarm, subPath: home}
            - {name: cache, mountPath: /var/cache/patchswarm}
            - {name: slots, mountPath: /slots}
            - {name: socket, mountPath: /run/patchswarm}
            - {name: scratch, mountPath: /tmp}
            - {name: checkpoints, mountPath: /checkpoints, readOnly: true}
            - {name: backup, mountPath: /backup, readOnly: true}
      containers:
        - name: daemon
          image: patchswarm:0.4.0
          args: [daemon, --restore=/backup/head.tar.gz]
          env: *environment
          envFrom:
            - secretRef: {name: patchswarm-mirror, optional: true} # credentials of a mirror, if there is one
          ports:
            - {name: fleet, containerPort: 7340}
          resources: *resources
          securityContext: *hardened
          volumeMounts: *mounts
          startupProbe: # allows for rebuilding a damaged catalog
            exec: {command: [python, -m, patchswarm.daemon.client.probe, healthz]}
            periodSeconds: 5
            timeoutSeconds: 10
            failureThreshold: 120
          livenessProbe:
            exec: {command: [python, -m, patchswarm.daemon.client.probe, healthz]}
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 3
          readinessProbe:
            exec: {command: [python, -m, patchswarm.daemon.client.probe, readyz, --max-lag-time=2min]}
            periodSeconds: 10
            timeoutSeconds: 10
      volumes:
        - {name: cache, emptyDir: {}}
        - {name: scratch, emptyDir: {}}
        - {name: backup, secret: {secretName: patchswarm-backup, optional: true}}
        # The trainer's pod mounts these two under the same paths; see trainer.yaml.
        - name: slots
          hostPath: {path: /dev/shm/patchswarm-head, type: DirectoryOrCreate}
        - name: socket
          hostPath: {path: /run/patchswarm-head, type: DirectoryOrCreate}
        - name: checkpoints # where the trainer writes them
          persistentVolumeClaim: {claimName: checkpoints, readOnly: true}
  volumeClaimTemplates:
    - metadata: {name: home}
      spec:
        accessModes: [ReadWriteOncePod]
        resources: {requests: {storage: 100Gi}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: patchswarm-head
  labels: {app.kubernetes.io/name: patchswarm, app.kubernetes.io/component: head}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: patchswarm, app.kubernetes.io/component: head}
  policyTypes: [Ingress]
  ingress: # mutual TLS is what lets nodes in; the API is on a socket and faces no network
    - ports:
        - {protocol: TCP, port: 7340}
