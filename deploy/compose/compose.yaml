# Three nodes behind one address, for development: `docker compose -f deploy/compose/compose.yaml up`.
# Everyone on this machine may call the API. docs/install.md shows how to run Posthorn in production.
name: posthorn

x-node: &node
  image: posthorn:compose
  pull_policy: never
  # A node exits as soon as its drain has finished, or makes no progress.
  stop_grace_period: 1800s
  depends_on:
    certificates: { condition: service_completed_successfully }
  environment:
    HUB_KEY: a-key-for-development-that-everyone-knows
  volumes:
    - ./posthorn.yaml:/etc/posthorn/posthorn.yaml:ro
    - certificates:/certificates:ro

services:
  certificates:
    image: posthorn:compose
    build: { context: ../.., dockerfile: deploy/Dockerfile }
    command: [certs, --cluster, dev, --days, "3650", --dir, /var/lib/posthorn/certs]
    # At this path, a new volume belongs to the image's user.
    volumes: ["certificates:/var/lib/posthorn"]
  # HAProxy looks up the nodes only when it starts. So a node that restarts must keep its address.
  node-0: { <<: *node, hostname: node-0, networks: { default: { ipv4_address: 10.213.46.200 } } }
  node-1: { <<: *node, hostname: node-1, networks: { default: { ipv4_address: 10.213.46.201 } } }
  node-2: { <<: *node, hostname: node-2, networks: { default: { ipv4_address: 10.213.46.202 } } }
  front:
    image: haproxy:3.2-alpine
    depends_on: [node-0, node-1, node-2]
    volumes: ["./haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro"]
    # Clients; backends; the console.
    ports: ["127.0.0.1:8080:8080", "127.0.0.1:8081:8081", "127.0.0.1:8082:8082"]

networks:
  default: { ipam: { config: [{ subnet: 10.213.46.0/24 }] } }

volumes:
  certificates:
