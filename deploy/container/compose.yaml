# Three nodes and a proxy with certificates, on one machine. From the top of the source:
#
#   docker compose --file deploy/container/compose.yaml up --detach
#   docker compose --file deploy/container/compose.yaml exec proxy clientctl put greeting hello
#
# Programs in other containers of this network use https://proxy:2379, those of this machine https://localhost:2379, with the
# certificates in the volume `operator`.

x-raftd: &raftd
  build:
    context: ../..
    dockerfile: deploy/container/Containerfile
  restart: unless-stopped
  depends_on:
    certificates:
      condition: service_completed_successfully

x-node: &node
  RAFTD_LISTEN_CLIENT_URLS: https://0.0.0.0:2379
  RAFTD_LISTEN_PEER_URLS: https://0.0.0.0:2380
  RAFTD_INITIAL_CLUSTER: n1=https://n1:2380,n2=https://n2:2380,n3=https://n3:2380
  RAFTD_CERT_FILE: /certificates/server.crt
  RAFTD_KEY_FILE: /certificates/server.key
  RAFTD_TRUSTED_CA_FILE: /certificates/client-ca.crt
  RAFTD_CLIENT_CRL_FILE: /certificates/client.crl
  RAFTD_PEER_CERT_FILE: /certificates/peer.crt
  RAFTD_PEER_KEY_FILE: /certificates/peer.key
  RAFTD_PEER_TRUSTED_CA_FILE: /certificates/peer-ca.crt
  RAFTD_PEER_CRL_FILE: /certificates/peer.crl

services:
  # Makes the certificates at the first start and renews them at later ones. Each container sees its own alone.
  certificates:
    build:
      context: ../..
      dockerfile: deploy/container/Containerfile
    user: root
    command:
      - sh
      - -ec
      - |
        cd /authorities
        if [ -e register.json ]; then
            clientctl certs renew --dir . --days 365
        else
            clientctl certs init --dir . --days 365 --node n1=n1 --node n2=n2 --node n3=n3 \
                --proxy proxy=proxy,localhost,127.0.0.1 --admin operator
        fi
        chown -R raftd: n1 n2 n3 proxy operator
    healthcheck:
      disable: true
    volumes: &certificates
      - authorities:/authorities
      - n1-certificates:/authorities/n1
      - n2-certificates:/authorities/n2
      - n3-certificates:/authorities/n3
      - proxy-certificates:/authorities/proxy
      - operator:/authorities/operator

  renewal:
    <<: *raftd
    user: root
    init: true
    command: [sh, -c, "while sleep 86400; do clientctl certs extend --dir /authorities --days 365; done"]
    healthcheck:
      disable: true
    volumes: *certificates

  n1:
    <<: *raftd
    environment:
      <<: *node
      RAFTD_NAME: n1
      RAFTD_ADVERTISE_CLIENT_URLS: https://n1:2379
      RAFTD_INITIAL_ADVERTISE_PEER_URLS: https://n1:2380
    volumes:
      - n1:/var/lib/raftd
      - n1-certificates:/certificates:ro

  n2:
    <<: *raftd
    environment:
      <<: *node
      RAFTD_NAME: n2
      RAFTD_ADVERTISE_CLIENT_URLS: https://n2:2379
      RAFTD_INITIAL_ADVERTISE_PEER_URLS: https://n2:2380
    volumes:
      - n2:/var/lib/raftd
      - n2-certificates:/certificates:ro

  n3:
    <<: *raftd
    environment:
      <<: *node
      RAFTD_NAME: n3
      RAFTD_ADVERTISE_CLIENT_URLS: https://n3:2379
      RAFTD_INITIAL_ADVERTISE_PEER_URLS: https://n3:2380
    volumes:
      - n3:/var/lib/raftd
      - n3-certificates:/certificates:ro

  proxy:
    <<: *raftd
    command: ["proxyd"]
    environment:
      PROXYD_ENDPOINTS: https://n1:2379,https://n2:2379,https://n3:2379
      PROXYD_LISTEN_ADDR: 0.0.0.0:2379
      PROXYD_CERT_FILE: /certificates/server.crt
      PROXYD_KEY_FILE: /certificates/server.key
      PROXYD_TRUSTED_CA_FILE: /certificates/client-ca.crt
      PROXYD_CLIENT_CRL_FILE: /certificates/client.crl
      PROXYD_CERT: /certificates/client.crt
      PROXYD_KEY: /certificates/client.key
      PROXYD_CACERT: /certificates/server-ca.crt
      # For `clientctl` in this container.
      CLIENTCTL_ENDPOINTS: https://proxy:2379
      CLIENTCTL_CERT: /operator/client.crt
      CLIENTCTL_KEY: /operator/client.key
      CLIENTCTL_CACERT: /operator/server-ca.crt
    ports:
      - 127.0.0.1:2379:2379
    volumes:
      - proxy-certificates:/certificates:ro
      - operator:/operator:ro

volumes:
  authorities:
  n1-certificates:
  n2-certificates:
  n3-certificates:
  proxy-certificates:
  operator:
  n1:
  n2:
  n3:
