# Required: the stream that the trainer publishes. Clients use it as the model's name.
stream: ""
# Required: an image built from Containerfile.engine.
image: ""
# Required: the size of the model's files, such as 16GB or 1.5TB. Claims and memory follow from it.
modelSize: ""

# This cluster's location, such as us-east/provider-a. Each chunk enters a site once. Default: kubernetes.
site: ""
# The class of all claims. Choose fast disks, because each start of an engine reads the model. Default: the cluster's.
storageClass: ""
# ReadWriteOncePod, or ReadWriteOnce if the class does not support that. Default: the mode that the release has, or else
# ReadWriteOncePod from Kubernetes 1.32 on. Before that, most drivers do not make such a volume writable for the pod.
accessMode: ""
# The number of the pods' user and group, or "cluster" to let the cluster choose, as OpenShift requires.
user: 10001
# The time that running requests get when a host or a router stops. Keep it above your longest generation.
graceSeconds: 600
clusterDomain: cluster.local
imagePullPolicy: ""
# The names of Secrets.
imagePullSecrets: []
serviceAccount:
  # For the accounts RELEASE-head and RELEASE-serve, such as a cloud role that may use the mirror.
  annotations: {}

engine:
  # vllm or sglang. The image must be built on that engine.
  name: vllm
  # The engine's own arguments, one in each item, such as [--max-model-len=8192].
  args: []
  # The GPUs of each pod. Unless args sets a parallel size, the engine uses tensor parallelism over all of its GPUs.
  gpus: 1
  gpuResource: nvidia.com/gpu
  # The pods that one engine spans. The chart adds --nnodes, --node-rank and the first pod's address.
  pods: 1

hosts:
  # The number of engines. An upgrade that leaves this value alone keeps what `kubectl scale` has set.
  replicas: 2
  # Which of the trainer's formats they serve, such as fp8. Default: the stream's first.
  format: ""
  # A Hugging Face repository, or an absolute path in one of the volumes. It saves most of the first transfer.
  base: ""
  # More options of `patchswarm serve`, such as [--update-calls=wait].
  args: []
  # The claim "home". Default: 2.5 x the model + 2Gi.
  storage: ""
  # The claim "cache", for compiled kernels. Default: 50Gi, plus 1.1 x the model if base is a repository.
  cacheStorage: ""
  # Default requests: 2 CPUs for each GPU, and as memory half of the model + 2Gi + 6Gi for each GPU. No default limits.
  resources: {}
  # The head and the routers take the following keys too.
  # Variables by name, such as {NCCL_DEBUG: INFO, HF_TOKEN: {secretKeyRef: {name: hub, key: token}}}.
  env: {}
  # Make a shared claim readOnly, or Kubernetes may change the group of all its files.
  volumes: []
  volumeMounts: []
  podLabels: {}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  # Default: the pods of one kind prefer different nodes.
  affinity: {}
  priorityClassName: ""
  runtimeClassName: ""
  schedulerName: ""

# Further groups of hosts by name, such as {h100: {format: fp8, modelSize: 8GB, nodeSelector: {gpu: h100}}}.
# A pool takes the keys of hosts, image, modelSize, and any keys of engine and autoscaling. What it leaves out is as for
# hosts, except format and base. A key that it gives replaces the whole value.
pools: {}

head:
  # The small image from Containerfile is enough here and for the routers. Default: image.
  image: ""
  # Run without a claim, so that the head moves at once when its node is lost. This needs mirror.url.
  replaceable: false
  # Keep a copy of the model, so that no version depends on the trainer's or the hosts' pods. auto: unless there is a mirror.
  keepCopy: auto
  # Trust every holder of the join token, so that one host's check of its first update spares the others a second load.
  trustHosts: false
  # Default: 2.5 x the model + 2Gi. A replaceable head without a copy asks for 0.1 x the model + 2Gi of its node's disk.
  # Here and for daemonSet, the model counts once for each format in hosts and pools.
  storage: ""
  # Default requests: 2 CPUs and 4Gi.
  resources: {}

routers:
  image: ""
  replicas: 2
  # More options of `patchswarm route`, such as [--max-lag=2].
  args: []
  # Default: 2Gi. Raise it if the storage class has a larger minimum.
  storage: ""
  # Default requests: 1 CPU and 4Gi.
  resources: {}

# A daemon on each node, for engines and gateways that you run yourself. It needs a privileged namespace.
daemonSet:
  enabled: false
  image: ""
  # Folders of its own on each node. Default: patchswarm-NAMESPACE.RELEASE in /var/lib and in /dev/shm.
  homePath: ""
  slotPath: ""
  # On the node's own network, so releases that share nodes need different ones.
  port: 7340
  # Default: {nvidia.com/gpu.present: "true"}
  nodeSelector: {}
  tolerations: []
  # Default requests: 1 CPU, and 2.1 x the model + 2Gi, because slots in RAM count as the pod's memory.
  resources: {}

mirror:
  # A bucket for an encrypted copy of the weights, such as s3://bucket/run. Each release needs its own path.
  url: ""
  # A Secret whose keys become variables of the release's pods, such as AWS_ACCESS_KEY_ID. Give it to the trainer too.
  secret: ""
  # Claim each version's number in the bucket, so that two heads never sign the same one. Turn it off for a store without
  # conditional writes, or to keep publishing while the store is down. head.replaceable needs it.
  fence: true

# Let hosts outside this cluster reach the peer ports of the head and of each router.
expose:
  # LoadBalancer, NodePort, or ClusterIP behind your own TCP proxy. Default: no such Services.
  type: ""
  annotations: {}
  # Where other clusters reach those Services, as HOST or HOST:PORT. With NodePort, PORT becomes the node port.
  head: ""
  routers: []

# Install only hosts, which join the fleet of another release. This needs site.
join:
  # A copy of that release's Secret RELEASE-join.
  secret: ""

networkPolicy:
  enabled: true
  # Who may call the routers, and so pause the fleet, as a NetworkPolicy's "from".
  # Default: every pod of the namespace but rollout hosts.
  clients: []

# A PodMonitor and alerts for the Prometheus Operator, and a ConfigMap with the dashboard for Grafana's sidecar.
monitoring:
  enabled: false
  # The labels by which your Prometheus selects these objects, such as {release: kube-prometheus-stack}.
  labels: {}
  # Where Prometheus runs. The NetworkPolicies admit its pods to the metrics.
  namespace: monitoring

# Let KEDA set the number of engines. This needs monitoring.enabled, and engines on one pod.
autoscaling:
  enabled: false
  # Default: http://prometheus-operated.NAMESPACE:9090, with monitoring.namespace.
  prometheus: ""
  minReplicas: 0
  maxReplicas: 32
  # The number of requests that one engine runs at once.
  requestsPerEngine: 64
  # Keep this above a training step and an engine's start, or the fleet shrinks between rollouts.
  cooldownSeconds: 1800
