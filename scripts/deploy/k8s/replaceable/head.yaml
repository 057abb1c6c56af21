# A head without a volume, in place of ../head.yaml. Each new pod restores the backup in a Secret, and reads the rest
# from the mirror. Trainers publish to it with `patchswarm train`. docs/reference/operations.md has the steps.
apiVersion: v1
kind: Service
metadata:
  name: patchswarm-head
  labels: &labels {app.kubernetes.io/name: patchswarm, app.kubernetes.io/component: head}
spec:
  selector: *labels
  ports:
    - {name: fleet, port: 7340, targetPort: fleet}
---
apiVersion: apps/v1
kind: Deployment # unlike a StatefulSet, it replaces the pod of a node that no longer answers
metadata:
  name: patchswarm-head
  labels: &labels {app.kubernetes.io/name: patchswarm, app.kubernetes.io/component: head}
spec:
  replicas: 1 # a second pod would replace the first
  strategy: {type: Recreate}
  selector: {matchLabels: *labels}
  template:
    metadata: {labels: *labels}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      tolerations: # the default is five minutes
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
      securityContext: # no fsGroup, which could open the keys in an emptyDir to the group again
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: daemon
          image: patchswarm:0.4.0
          args: [daemon, --restore=/backup/head.tar.gz]
          env:
            - {name: PATCHSWARM_HOME, value: /var/lib/patchswarm/home} # the volume's own directory belongs to root
          envFrom:
            - secretRef: {name: patchswarm-mirror, optional: true} # the store's credentials
          ports:
            - {name: fleet, containerPort: 7340}
          resources: {requests: {cpu: "2", memory: 4Gi, ephemeral-storage: 100Gi}, limits: {memory: 4Gi}}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: home, mountPath: /var/lib/patchswarm}
            - {name: cache, mountPath: /var/cache/patchswarm}
            - {name: scratch, mountPath: /tmp}
            - {name: backup, mountPath: /backup, readOnly: true}
          startupProbe: # no readiness probe, because hosts must reach a head that is still catching up
            exec: {command: [python, -m, patchswarm.daemon.client.probe, healthz]}
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 300
          livenessProbe:
            exec: {command: [python, -m, patchswarm.daemon.client.probe, healthz]}
            periodSeconds: 20
            timeoutSeconds: 10
      volumes:
        - {name: home, emptyDir: {}}
        - {name: cache, emptyDir: {}}
        - {name: scratch, emptyDir: {}}
        - {name: backup, secret: {secretName: patchswarm-backup}}
