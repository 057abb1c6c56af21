# Adds `patchswarm route` to the head's pod, because its tunnels need the network namespace of a daemon that hosts dial:
#     kubectl patch statefulset patchswarm-head --patch-file scripts/deploy/k8s/patches/route.yaml
spec:
  template:
    metadata:
      annotations: {kubectl.kubernetes.io/default-container: daemon}
    spec:
      terminationGracePeriodSeconds: 70 # the daemon's preStop, and then its own time
      containers:
        - name: daemon
          lifecycle:
            preStop: # requests in the tunnels need the daemon until the router's --grace is over
              exec: {command: [sleep, "30"]}
        - name: route
          image: patchswarm:0.4.0
          command:
            - /bin/sh
            - -ec
            - until python -m patchswarm.daemon.client.probe healthz; do sleep 1; done; exec patchswarm route
          env:
            - {name: PATCHSWARM_ROUTE_STREAM, value: qwen}
            - {name: PATCHSWARM_ROUTE_LISTEN, value: "0.0.0.0:8100"}
            - {name: PATCHSWARM_ROUTE_GRACE, value: 25s}
            - {name: PATCHSWARM_SOCKET, value: /run/patchswarm/patchswarm.sock}
          ports:
            - {name: route, containerPort: 8100}
          # --retry-memory (1 GiB), and about 80 KiB for each of --max-connections (16,384)
          resources: {requests: {cpu: "1", memory: 3Gi}, limits: {memory: 3Gi}}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: home, mountPath: /var/lib/patchswarm, subPath: home, readOnly: true}
            - {name: socket, mountPath: /run/patchswarm}
            - {name: scratch, mountPath: /tmp}
          # Not /health, which fails while no engine serves. Clients should then get the router's 503.
          startupProbe:
            tcpSocket: {port: route}
            periodSeconds: 5
            failureThreshold: 130
          livenessProbe:
            tcpSocket: {port: route}
            periodSeconds: 20
            failureThreshold: 3
          readinessProbe:
            tcpSocket: {port: route}
            periodSeconds: 10
