# Three identically configured nodes that form one fleet. See docs/operations/install.md.
x-node: &node
  build: .
  environment:
    KVDB_FLEET_SECRET: ${KVDB_FLEET_SECRET:?set it to at least 16 random characters}
    KVDB_FLEET_SEEDS: kv1,kv2,kv3
    KVDB_FLEET_EXPECT: "3"
    KVDB_HTTP_TOKENS: read+write+admin=${KVDB_TOKEN:?set it to at least 16 random characters}
    # For `docker compose exec kv1 kvdb ...`.
    KVDB_TOKEN: ${KVDB_TOKEN:-}
  restart: unless-stopped
  stop_grace_period: 30s
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  kv1:
    <<: *node
    hostname: kv1
    ports: ["127.0.0.1:7201:7070"]
    volumes: ["kv1:/var/lib/kvdb"]
  kv2:
    <<: *node
    hostname: kv2
    ports: ["127.0.0.1:7202:7070"]
    volumes: ["kv2:/var/lib/kvdb"]
  kv3:
    <<: *node
    hostname: kv3
    ports: ["127.0.0.1:7203:7070"]
    volumes: ["kv3:/var/lib/kvdb"]

volumes:
  kv1:
  kv2:
  kv3:
