# The endpoint that trainers call, http://patchswarm-route:8100. patches/route.yaml adds its container to the head's pod.
apiVersion: v1
kind: Service
metadata:
  name: patchswarm-route
  labels: {app.kubernetes.io/name: patchswarm, app.kubernetes.io/component: route}
spec:
  publishNotReadyAddresses: true # the router works whatever the readiness of the head's daemon says
  selector: {app.kubernetes.io/name: patchswarm, app.kubernetes.io/component: head}
  ports:
    - {name: http, port: 8100, targetPort: route}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: patchswarm-route
  labels: {app.kubernetes.io/name: patchswarm, app.kubernetes.io/component: route}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: patchswarm, app.kubernetes.io/component: head}
  policyTypes: [Ingress]
  ingress:
    - from: # whoever connects can pause the fleet, so narrow this to the trainer's pods
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/component, operator: NotIn, values: [serve]}
      ports:
        - {protocol: TCP, port: 8100}
