# Three nodes that form one fleet. See packaging/kubernetes.md.
apiVersion: v1
kind: Service
metadata:
  name: kvdb-peers
spec:
  clusterIP: None
  # Nodes must find each other before they are ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: kvdb}
  ports:
    - {name: peers, port: 7071}
---
apiVersion: v1
kind: Service
metadata:
  name: kvdb
spec:
  selector: {app.kubernetes.io/name: kvdb}
  ports:
    - {name: http, port: 7070}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvdb
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: kvdb}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvdb
spec:
  serviceName: kvdb-peers
  replicas: 3
  # No node is ready before a quorum runs.
  podManagementPolicy: Parallel
  # With that policy, a rolling update would stop a pod while another is down. Evict the pods instead.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {app.kubernetes.io/name: kvdb}
  template:
    metadata:
      labels: {app.kubernetes.io/name: kvdb}
    spec:
      automountServiceAccountToken: false
      # Service links would set KVDB_PORT and similar variables.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: kvdb}
      containers:
        - name: kvdb
          image: kvdb:0.9.0
          args: [up]
          env:
            # IPv4 and IPv6. Remove these two if the machines' kernel has IPv6 disabled.
            - {name: KVDB_HTTP_LISTEN, value: "[::]:7070"}
            - name: KVDB_P2P_LISTEN
              value: /ip4/0.0.0.0/tcp/7071,/ip4/0.0.0.0/udp/7071/quic-v1,/ip6/::/tcp/7071,/ip6/::/udp/7071/quic-v1
            - {name: KVDB_FLEET_EXPECT, value: "3"}
            - {name: KVDB_FLEET_REPLACE_BY_NAME, value: "true"}
            - {name: KVDB_FLEET_SEEDS, value: "kvdb-0.kvdb-peers,kvdb-1.kvdb-peers,kvdb-2.kvdb-peers"}
            - {name: KVDB_HTTP_TOKENS, value: "read+write+admin=$(KVDB_TOKEN)"}
            - name: KVDB_FLEET_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
          # KVDB_FLEET_SECRET and KVDB_TOKEN.
          envFrom:
            - secretRef: {name: kvdb}
          ports:
            - {name: http, containerPort: 7070}
            - {name: peers, containerPort: 7071}
            - {name: quic, containerPort: 7071, protocol: UDP}
          # A node serves no HTTP until it has joined. A restart after these ten minutes is harmless.
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 5
            failureThreshold: 120
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvdb}
            # For a large `kvdb import`.
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
