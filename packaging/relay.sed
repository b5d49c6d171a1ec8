# Derives kvdb-relay.service from kvdb.service.
s/^(Description=).*/\1kvdb relay for peers on different networks/
s/kvdb-up/kvdb-relay/
s/^Type=.*/Type=exec/
s|^(ExecStart=[^ ]*).*|# This optional file can set OPTIONS="--host relay.example.com --listen 0.0.0.0:443".\nEnvironmentFile=-/etc/kvdb/relay.env\n\1 relay --data-dir /var/lib/kvdb-relay $OPTIONS|
s/^StateDirectory=.*/&-relay/
# Many proxies allow only port 443.
s/^CapabilityBoundingSet=$/&CAP_NET_BIND_SERVICE\nAmbientCapabilities=CAP_NET_BIND_SERVICE/
# The relay has no configuration to reload and no data to recover, and restarts after any failure.
/^(ExecReload|TimeoutStartSec|RestartPreventExitStatus|ReadWritePaths)=/d
/^# (Recovery|Exit code)/d
