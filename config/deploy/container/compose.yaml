# Three nodes that share their configuration in etcd, and two backends. config/deploy/release makes
# the image.
#
#   podman load --input weir-VERSION-image-x86_64.tar && podman tag weir:VERSION weir
#   chmod 700 .                            keeps other users of this machine from the keys
#   openssl rand -hex 32 > cluster.key
#   openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 3650 -subj /CN=etcd \
#     -addext subjectAltName=IP:10.89.46.10 -addext basicConstraints=CA:FALSE -keyout etcd.key -out etcd.pem
#   chmod 644 *.key                        the containers have users of their own
#   podman compose up --detach
#   curl localhost:8081                    any node: 8081, 8082, 8083
#   podman compose exec node-1 weir ctl node list
#   podman compose exec node-2 weir ctl backend drain app 10.89.46.21:8080
x-node: &node
  image: weir
  volumes: ["./node.toml:/etc/weir/weir.toml:ro"]
  secrets: [cluster.key, etcd.pem, etcd.key]
  depends_on: [etcd]
  restart: on-failure
  ulimits: {nofile: 1048576, memlock: 67108864}

services:
  node-1:
    <<: *node
    hostname: node-1
    environment: {ADDRESS: 10.89.46.11}
    networks: {weir: {ipv4_address: 10.89.46.11}}
    ports: ["8081:8080"]
  node-2:
    <<: *node
    hostname: node-2
    environment: {ADDRESS: 10.89.46.12}
    networks: {weir: {ipv4_address: 10.89.46.12}}
    ports: ["8082:8080"]
  node-3:
    <<: *node
    hostname: node-3
    environment: {ADDRESS: 10.89.46.13}
    networks: {weir: {ipv4_address: 10.89.46.13}}
    ports: ["8083:8080"]

  backend-1:
    image: weir
    command: [bench, serve, "0.0.0.0:8080"]
    networks: {weir: {ipv4_address: 10.89.46.21}}
  backend-2:
    image: weir
    command: [bench, serve, "0.0.0.0:8080"]
    networks: {weir: {ipv4_address: 10.89.46.22}}

  # It accepts only clients with its own certificate, because backends and users of this machine reach it,
  # too. One member is enough to try it. In production use three, on different machines.
  etcd:
    image: quay.io/coreos/etcd:v3.5.21
    command:
      - etcd
      - --data-dir=/data
      - --listen-client-urls=https://0.0.0.0:2379
      - --advertise-client-urls=https://10.89.46.10:2379
      - --client-cert-auth
      - --trusted-ca-file=/run/secrets/etcd.pem
      - --cert-file=/run/secrets/etcd.pem
      - --key-file=/run/secrets/etcd.key
    secrets: [etcd.pem, etcd.key]
    volumes: ["etcd:/data"]
    networks: {weir: {ipv4_address: 10.89.46.10}}

networks:
  weir:
    ipam: {config: [{subnet: 10.89.46.0/24}]}
volumes:
  etcd:
secrets:
  cluster.key: {file: ./cluster.key}
  etcd.pem: {file: ./etcd.pem}
  etcd.key: {file: ./etcd.key}
