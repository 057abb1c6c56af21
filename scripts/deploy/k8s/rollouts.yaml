# A node beside each engine: on every host with a GPU. docs/reference/operations.md says what to change.
#
# The token is not in this file. On the head: patchswarm invite --uses 100 --ttl 30d, and then
#     kubectl create secret generic patchswarm-join --from-literal=token=TOKEN
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: patchswarm
  labels: {app.kubernetes.io/name: patchswarm, app.kubernetes.io/component: rollout}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: patchswarm, app.kubernetes.io/component: rollout}
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 10%}
  template:
    metadata:
      labels: {app.kubernetes.io/name: patchswarm, app.kubernetes.io/component: rollout}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 40 # a gateway inside the daemon needs its grace period
      # Other sites dial the host itself: pods of other clusters are not reachable, hosts are.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      nodeSelector: {nvidia.com/gpu.present: "true"}
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: folders # gives the host directories to the daemon's user
          image: patchswarm:0.4.0
          command: ["/bin/sh", "-ec", "install -d -m 0750 -o 10001 -g 10001 /host/home /host/slots"]
          resources: {requests: {cpu: 10m, memory: 16Mi}, limits: {memory: 64Mi}}
          securityContext:
            runAsNonRoot: false
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [CHOWN, FOWNER, DAC_OVERRIDE]}
          volumeMounts:
            - {name: home, mountPath: /host/home}
            - {name: slots, mountPath: /host/slots}
        - name: join # keeps an existing home
          image: patchswarm:0.4.0
          command: ["/bin/sh", "-ec", 'test -e "$PATCHSWARM_HOME/format" || patchswarm join - <"/run/join/token"']
          env: &environment
            - name: HOST_IP
              valueFrom: {fieldRef: {fieldPath: status.hostIP}}
            - {name: PATCHSWARM_JOIN_SITE, value: us-east/provider-a}
            - {name: PATCHSWARM_JOIN_LISTEN, value: "0.0.0.0:7340"}
            - {name: PATCHSWARM_JOIN_ADVERTISE, value: "$(HOST_IP):7340"}
            - {name: PATCHSWARM_JOIN_SLOT_DIR, value: /dev/shm/patchswarm}
            - {name: PATCHSWARM_JOIN_MODEL_SIZE, value: 16GB}
          # Slots on tmpfs count as memory: 2 x the model, plus 10% of it, plus 2 GiB. Pods above their request are
          # evicted first, so it equals the limit. This container shares the limit in order to check the fit.
          resources: &resources {requests: {cpu: "1", memory: 34Gi}, limits: {memory: 34Gi}}
          securityContext: &hardened
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: home, mountPath: /var/lib/patchswarm}
            - {name: slots, mountPath: /dev/shm/patchswarm}
            - {name: join, mountPath: /run/join, readOnly: true}
      containers:
        - name: daemon
          image: patchswarm:0.4.0
          env: *environment
          envFrom:
            - secretRef: {name: patchswarm-mirror, optional: true} # credentials of a mirror, if there is one
          ports:
            - {name: fleet, containerPort: 7340, hostPort: 7340}
          resources: *resources
          securityContext: *hardened
          volumeMounts:
            - {name: home, mountPath: /var/lib/patchswarm}
            - {name: slots, mountPath: /dev/shm/patchswarm}
            - {name: cache, mountPath: /var/cache/patchswarm}
            - {name: scratch, mountPath: /tmp}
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
          readinessProbe: # add --stream=NAME for each stream that the engines need
            exec: {command: [python, -m, patchswarm.daemon.client.probe, readyz, --max-lag-time=2min]}
            periodSeconds: 10
            timeoutSeconds: 10
      volumes:
        # The engine's pod mounts the same two, read-only, under the same paths, with group 10001 (supplementalGroups).
        - name: home
          hostPath: {path: /var/lib/patchswarm, type: DirectoryOrCreate}
        - name: slots
          hostPath: {path: /dev/shm/patchswarm, type: DirectoryOrCreate}
        - {name: cache, emptyDir: {}}
        - {name: scratch, emptyDir: {}}
        - name: join
          secret: {secretName: patchswarm-join, defaultMode: 0444}
