#!/bin/bash
# Runs all of Kubernetes until one part ends. Only for isolate.sh; cluster.py sets the variables.
set -euo pipefail
: "${NODE:?}" "${NODE_IP:?}" "${API_PORT:?}" "${CNI:?}" "${IMAGES:?}" "${PAUSE:?}" "${PYTHON:?}" "${KUBECONFIG:?}"
pods=${NODE_IP%.*}.0/22 services=10.96.0.0/16

start() {
  { "${@:2}" >"/var/log/$1.log" 2>&1 || true; echo "$1 ended:"; tail -n 15 "/var/log/$1.log"; kill $$; } &
}

hostname "$NODE"
ip link add cni0 address 02:00:00:00:00:01 type bridge
ip address add "$NODE_IP/${pods#*/}" dev cni0
ip link set cni0 up
ip route add $services dev cni0
echo 1 >/proc/sys/net/bridge/bridge-nf-call-iptables || { echo "Services need: modprobe br_netfilter"; exit 1; }
rm -rf /etc/{hosts,resolv.conf,cni}
printf '127.0.0.1 localhost\n%s %s\n' "$NODE_IP" "$NODE" >/etc/hosts
echo "nameserver $NODE_IP" | tee resolv.conf >/etc/resolv.conf

certificate() {
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 365 -subj "/CN=$1" \
    -keyout "$1.key" -out "$1.crt" "${@:2}"
}
certificate ca -addext keyUsage=critical,keyCertSign
certificate accounts
certificate node -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE -addext \
  "subjectAltName=IP:$NODE_IP,IP:${services%.*}.1$(printf ,DNS:kubernetes%s '' .default{,.svc,.svc.cluster.local})"
openssl rand -hex 16 >token
echo "$(<token),admin,admin,system:masters" >tokens.csv
cat >"$KUBECONFIG" <<END
apiVersion: v1
kind: Config
clusters: [{name: lab, cluster: {server: "https://$NODE_IP:$API_PORT", certificate-authority: "$PWD/ca.crt"}}]
users: [{name: admin, user: {token: "$(<token)"}}]
contexts: [{name: lab, context: {cluster: lab, user: admin}}]
current-context: lab
END
chmod 600 "$KUBECONFIG"

mkdir -p /etc/cni/net.d
cat >/etc/cni/net.d/lab.conflist <<END
{"cniVersion": "0.4.0", "name": "lab", "plugins": [
  {"type": "bridge", "bridge": "cni0", "isDefaultGateway": true, "hairpinMode": true,
   "ipam": {"type": "host-local", "subnet": "$pods"}},
  {"type": "portmap", "capabilities": {"portMappings": true}}]}
END
cat >containerd.toml <<END
version = 2
root = "$IMAGES"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "$PAUSE"
restrict_oom_score_adj = true
disable_apparmor = true
stats_collect_period = 300
cni = {bin_dir = "$CNI", conf_dir = "/etc/cni/net.d"}
END
cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {x509: {clientCAFile: ca.crt}}
authorization: {mode: AlwaysAllow}
tlsCertFile: node.crt
tlsPrivateKeyFile: node.key
clusterDNS: [$NODE_IP]
clusterDomain: cluster.local
cgroupDriver: cgroupfs
failCgroupV1: false
failSwapOn: false
oomScoreAdj: $(</proc/self/oom_score_adj)
maxOpenFiles: $(ulimit -Hn)
protectKernelDefaults: true
maxPods: 250
imageGCHighThresholdPercent: 100
evictionHard: {nodefs.available: 100Mi}
END

export GOGC=300 # memory for CPU time
start containerd containerd --config containerd.toml
start etcd etcd --data-dir /run/etcd --unsafe-no-fsync --heartbeat-interval 500 --election-timeout 2500 --log-level error
start apiserver kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address "$NODE_IP" \
  --secure-port "$API_PORT" --tls-cert-file node.crt --tls-private-key-file node.key \
  --token-auth-file tokens.csv --authorization-mode RBAC --service-cluster-ip-range $services \
  --service-account-issuer https://kubernetes.default.svc.cluster.local \
  --service-account-key-file accounts.crt --service-account-signing-key-file accounts.key \
  --kubelet-client-certificate node.crt --kubelet-client-key node.key --kubelet-certificate-authority ca.crt \
  --kubelet-preferred-address-types InternalIP --enable-priority-and-fairness=false
until kubectl get --raw /readyz &>/dev/null; do sleep 1; done

alone=(--kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0)
start controller-manager kube-controller-manager "${alone[@]}" --root-ca-file ca.crt \
  --service-account-private-key-file accounts.key --node-monitor-grace-period 10m \
  --controllers '*,-persistentvolume-attach-detach-controller'
start scheduler kube-scheduler "${alone[@]}"
start kubelet kubelet --kubeconfig "$KUBECONFIG" --config kubelet.yaml --node-ip "$NODE_IP" --housekeeping-interval 60s
start addons "$PYTHON" -m kubelab.addons
until kubectl get node "$NODE" &>/dev/null; do sleep 1; done
start proxy kube-proxy --kubeconfig "$KUBECONFIG" --cluster-cidr "$pods" --conntrack-max-per-core 0 \
  --oom-score-adj "$(</proc/self/oom_score_adj)"

# A pod that asks for GPUs is scheduled, and gets none.
kubectl patch node "$NODE" --subresource status --patch '{"status": {"capacity": {"nvidia.com/gpu": "64"}}}'
kubectl wait --timeout 5m --for condition=Ready "node/$NODE"
kubectl wait --timeout 5m --for create serviceaccount/default
kubectl wait --timeout 5m --for create storageclass/standard
touch ready
wait
