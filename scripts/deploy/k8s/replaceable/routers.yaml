# Two routers that need no head, in place of ../route.yaml. Give the trainer both:
#     http://patchswarm-route-0.patchswarm-route:8100,http://patchswarm-route-1.patchswarm-route:8100
apiVersion: v1
kind: Service
metadata:
  name: patchswarm-route
  labels: &labels {app.kubernetes.io/name: patchswarm, app.kubernetes.io/component: route}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: *labels
  ports:
    - {name: http, port: 8100, targetPort: route}
    - {name: fleet, port: 7340, targetPort: fleet}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: patchswarm-route
  labels: &labels {app.kubernetes.io/name: patchswarm, app.kubernetes.io/component: route}
spec:
  serviceName: patchswarm-route
  replicas: 2
  podManagementPolicy: Parallel
  selector: {matchLabels: *labels}
  template:
    metadata: {labels: *labels}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 70
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: *labels}}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: route
          image: patchswarm:0.4.0
          args: [route, --stream=qwen, "--listen=0.0.0.0:8100", "--advertise=$(POD).patchswarm-route:7340"]
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: PATCHSWARM_ROUTE_JOIN, valueFrom: {secretKeyRef: {name: patchswarm-publish, key: token}}}
          ports:
            - {name: route, containerPort: 8100}
            - {name: fleet, containerPort: 7340}
          resources: {requests: {cpu: "2", memory: 4Gi}, limits: {memory: 4Gi}}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: home, mountPath: /var/lib/patchswarm, subPath: home}
            - {name: cache, mountPath: /var/cache/patchswarm}
            - {name: scratch, mountPath: /tmp}
          startupProbe: {tcpSocket: {port: route}, periodSeconds: 5, failureThreshold: 130}
          livenessProbe: {tcpSocket: {port: route}, periodSeconds: 20}
      volumes:
        - {name: cache, emptyDir: {}}
        - {name: scratch, emptyDir: {}}
  volumeClaimTemplates:
    - metadata: {name: home}
      spec:
        accessModes: [ReadWriteOncePod]
        resources: {requests: {storage: 2Gi}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: patchswarm-route
  labels: &labels {app.kubernetes.io/name: patchswarm, app.kubernetes.io/component: route}
spec:
  podSelector: {matchLabels: *labels}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {protocol: TCP, port: 7340}
    - from: # whoever connects can pause the fleet, so narrow this to the trainer's pods
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/component, operator: NotIn, values: [serve]}
      ports:
        - {protocol: TCP, port: 8100}
