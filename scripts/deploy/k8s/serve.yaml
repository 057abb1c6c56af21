# Rollout hosts as ordinary pods: each runs `patchswarm serve`. docs/deploy.md says what to change.
#
# The token is not in this file. Every new pod spends one use of it. On the head: patchswarm invite --uses 1000 --ttl 30d,
# and then
#     kubectl create secret generic patchswarm-join --from-literal=token=TOKEN
apiVersion: apps/v1
kind: Deployment
metadata:
  name: patchswarm-serve
  labels: {app.kubernetes.io/name: patchswarm, app.kubernetes.io/component: serve}
spec:
  replicas: 2
  progressDeadlineSeconds: 7200 # the weights arrive and the engine starts before a pod is ready
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 0, maxUnavailable: 25%} # there may be no spare GPU
  selector:
    matchLabels: {app.kubernetes.io/name: patchswarm, app.kubernetes.io/component: serve}
  template:
    metadata:
      labels: {app.kubernetes.io/name: patchswarm, app.kubernetes.io/component: serve}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false # they would set PATCHSWARM_* and VLLM_PORT
      terminationGracePeriodSeconds: 60 # --grace, 5 s for the gateway, 15 s for the engine and 10 s for the daemon
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: serve
          image: patchswarm-vllm:0.2.0 # from Containerfile.engine
          args:
            - --site=us-east/provider-a
            - --stream=qwen
            - --engine=vllm
            - --model-size=16GB
            - --gateway-listen=0.0.0.0:9000
            - --grace=25s
            - --
            - --tensor-parallel-size=1
          env:
            - {name: PATCHSWARM_HOME, value: /var/lib/patchswarm/home} # the volume's own root belongs to root
            - name: PATCHSWARM_JOIN_TOKEN
              valueFrom: {secretKeyRef: {name: patchswarm-join, key: token}}
          ports:
            - {name: fleet, containerPort: 7340}
            - {name: gateway, containerPort: 9000}
          # The model's files stay in the home, on the node's disk, and are rebuilt on demand. So the memory is 2 GiB plus
          # what the engine needs. Slots in /dev/shm would add 2.1 x the model.
          resources:
            requests: {cpu: "8", memory: 40Gi, ephemeral-storage: 40Gi} # 2.35 x the model
            limits: {memory: 40Gi, nvidia.com/gpu: 1}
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
          # depends on them.
          startupProbe:
            tcpSocket: {port: gateway}
            periodSeconds: 5
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /patchswarm/metrics, port: gateway} # with a gateway token, use tcpSocket
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 3
          readinessProbe:
            httpGet: {path: /health, port: gateway}
            periodSeconds: 5
            timeoutSeconds: 5
      volumes: # they outlive a restart of the container, but not the pod
        - {name: home, emptyDir: {}}
        - {name: cache, emptyDir: {}}
        - {name: memory, emptyDir: {medium: Memory}}
        - {name: scratch, emptyDir: {}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: patchswarm-serve
  labels: {app.kubernetes.io/name: patchswarm, app.kubernetes.io/component: serve}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: patchswarm, app.kubernetes.io/component: serve}
  policyTypes: [Ingress]
  ingress:
    - ports: # mutual TLS is what lets nodes in
        - {protocol: TCP, port: 7340}
    - from: # the gateway has no token here, so only the router may call it
        - podSelector:
            matchLabels: {app.kubernetes.io/name: patchswarm, app.kubernetes.io/component: head}
      ports:
        - {protocol: TCP, port: 9000}
