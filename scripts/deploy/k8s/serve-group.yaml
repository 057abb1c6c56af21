# One engine on several nodes, sized for a model of 1 TB. Each pod is one node, and the first runs the gateway.
# For another engine, apply a copy in which "patchswarm-group" is replaced. See docs/reference/operations.md.
#
# The token is not in this file. Each new home spends one use of it. On the head: patchswarm invite --uses 100 --ttl 30d,
# and then
#     kubectl create secret generic patchswarm-join --from-literal=token=TOKEN
# Each engine also gets a token of its own. Without it, only the NetworkPolicy keeps other members from its ranks.
#     openssl rand -hex 16 | kubectl create secret generic patchswarm-group --from-file=token=/dev/stdin
apiVersion: v1
kind: Service
metadata:
  name: patchswarm-group
  labels: &labels
    app.kubernetes.io/name: patchswarm
    app.kubernetes.io/component: serve
    app.kubernetes.io/instance: patchswarm-group
spec:
  # No pod is ready until the nodes have found each other by name. Homes advertise these names too.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: *labels
  ports:
    - {name: fleet, port: 7340, targetPort: fleet}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: patchswarm-group
  labels: &labels
    app.kubernetes.io/name: patchswarm
    app.kubernetes.io/component: serve
    app.kubernetes.io/instance: patchswarm-group
spec:
  serviceName: patchswarm-group
  replicas: 2 # keep it equal to --nnodes
  podManagementPolicy: Parallel # the first pod cannot become ready without the others
  updateStrategy: {type: OnDelete} # all nodes need the same image and arguments, so delete the pods together
  selector:
    matchLabels: *labels
  template:
    metadata:
      labels: *labels
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false # they would set PATCHSWARM_* and VLLM_PORT
      terminationGracePeriodSeconds: 120 # --grace and 30 s for serve, and time to unmap a large model
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch # otherwise each start would make the keys readable by the group
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: serve
          image: patchswarm-vllm:0.4.0 # from Containerfile.engine
          args:
            - --site=us-east/provider-a
            - --stream=qwen
            - --engine=vllm
            - --model-size=1TB
            - --advertise=$(POD_NAME).patchswarm-group.$(POD_NAMESPACE).svc.cluster.local:7340
            - --gateway-listen=0.0.0.0:9000
            - --start-timeout=2h
            - --grace=25s
            - --
            - --tensor-parallel-size=16
            - --nnodes=2
            - --node-rank=$(POD_INDEX)
            # For SGLang: --dist-init-addr with this name and a port. The first pod has its full name in /etc/hosts.
            - --master-addr=patchswarm-group-0.patchswarm-group.$(POD_NAMESPACE).svc.cluster.local
          env:
            - {name: PATCHSWARM_HOME, value: /var/lib/patchswarm/home} # the volume's own root belongs to root
            - name: PATCHSWARM_JOIN_TOKEN
              valueFrom: {secretKeyRef: {name: patchswarm-join, key: token}}
            - name: PATCHSWARM_GROUP_TOKEN
              valueFrom: {secretKeyRef: {name: patchswarm-group, key: token, optional: true}}
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - name: POD_INDEX
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
            - {name: VLLM_HOST_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
          ports:
            - {name: fleet, containerPort: 7340}
            - {name: group, containerPort: 7342}
            - {name: gateway, containerPort: 9000}
          # The model's files stay in the home and are rebuilt on demand. So the memory is 2 GiB plus what the engine
          # needs, including /dev/shm. Slots in /dev/shm would add 2.1 x the model.
          resources:
            requests: {cpu: "64", memory: 512Gi, ephemeral-storage: 24Gi} # /tmp and the logs
            limits: {memory: 512Gi, nvidia.com/gpu: 8} # add your cluster's RDMA devices
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: home, mountPath: /var/lib/patchswarm}
            - {name: cache, mountPath: /var/cache/patchswarm}
            - {name: memory, mountPath: /dev/shm}
            - {name: scratch, mountPath: /tmp}
          # The gateway listens right after the join. serve restarts the engine and the daemon itself, so only readiness
          # depends on them, and no probe limits how long the weights and the engine take.
          startupProbe:
            tcpSocket: {port: gateway}
            periodSeconds: 5
            failureThreshold: 120
          livenessProbe:
            tcpSocket: {port: gateway} # the other nodes answer only /health, which fails while the first is away
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 15 # five minutes, because a restart costs a whole load
          readinessProbe:
            httpGet: {path: /health, port: gateway}
            periodSeconds: 5
            timeoutSeconds: 5
      volumes:
        - {name: memory, emptyDir: {medium: Memory, sizeLimit: 64Gi}}
        - {name: scratch, emptyDir: {sizeLimit: 20Gi}}
  # These outlive the pod. Add a storageClassName with fast disks, because every start of the engine reads the slot.
  volumeClaimTemplates:
    - metadata: {name: home} # the keys, the chunks and the slot: 2.35 x the model
      spec:
        accessModes: [ReadWriteOncePod]
        resources: {requests: {storage: 2500Gi}}
    - metadata: {name: cache} # HOME: the delta check, the engine's compiled kernels, and 1 x the model for --base REPO
      spec:
        accessModes: [ReadWriteOncePod]
        resources: {requests: {storage: 1100Gi}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: patchswarm-group
  labels: &labels
    app.kubernetes.io/name: patchswarm
    app.kubernetes.io/component: serve
    app.kubernetes.io/instance: patchswarm-group
spec:
  podSelector:
    matchLabels: *labels
  policyTypes: [Ingress]
  ingress:
    - ports: # mutual TLS is what lets nodes in
        - {protocol: TCP, port: 7340}
    - from: # the engine's ranks use any port, without authentication
        - podSelector:
            matchLabels: *labels
    - from: # the gateway has no token here, so only the router may call it
        - podSelector:
            matchLabels: {app.kubernetes.io/name: patchswarm}
            matchExpressions:
              - {key: app.kubernetes.io/component, operator: In, values: [head, route]}
      ports:
        - {protocol: TCP, port: 9000}
