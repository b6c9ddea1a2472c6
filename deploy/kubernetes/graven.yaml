# Three graven nodes. Their Secrets come from ./secrets; see docs/install/kubernetes.md.
---
apiVersion: v1
kind: Service
metadata:
  name: graven
  labels: {app.kubernetes.io/name: graven}
spec:
  # Headless: nodes and clients address each node by its own name.
  clusterIP: None
  # A node is ready only once it knows a leader, and an election needs these names.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: graven}
  ports:
    - {name: peer, port: 5470, protocol: UDP}
    - {name: client-quic, port: 5471, protocol: UDP}
    - {name: client-tcp, port: 5471, protocol: TCP}
    - {name: https, port: 5472, protocol: TCP}
    - {name: kafka, port: 5473, protocol: TCP}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: graven
  labels: {app.kubernetes.io/name: graven}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: graven}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: graven
  labels: {app.kubernetes.io/name: graven}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: graven}
  policyTypes: [Ingress]
  ingress:
    # Only nodes reach the peer port.
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: graven}
      ports:
        - {port: 5470, protocol: UDP}
    - ports:
        - {port: 5471, protocol: UDP}
        - {port: 5471, protocol: TCP}
        - {port: 5472, protocol: TCP}
        - {port: 5473, protocol: TCP}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: graven
  labels: {app.kubernetes.io/name: graven}
spec:
  serviceName: graven
  # Scaling does not change the members of the cluster.
  replicas: 3
  # With OrderedReady the first pod would wait for a quorum, and the others for the first pod.
  podManagementPolicy: Parallel
  # A change restarts only graven-2; ./rollout restarts the others. With Parallel, Kubernetes up to
  # 1.33 would restart them without a pause.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {partition: 2}
  # The pause between two restarts. It outlasts a pod's old address in a DNS cache of 30 seconds.
  minReadySeconds: 40
  selector:
    matchLabels: {app.kubernetes.io/name: graven}
  template:
    metadata:
      labels: {app.kubernetes.io/name: graven}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # At SIGTERM a node transfers leadership, syncs and exits within 10 seconds.
      terminationGracePeriodSeconds: 15
      securityContext:
        runAsNonRoot: true
        runAsUser: 5470
        runAsGroup: 5470
        fsGroup: 5470
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: graven}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: graven}
      initContainers:
        - name: prepare
          image: graven
          command:
            - sh
            - -ec
            - |
              cd /var/lib/graven
              # Links, so that a running node sees a renewed certificate.
              link() { [ -L "$2" ] || ln -s "/etc/graven/$1" "$2"; }
              link "$POD.toml" graven.toml
              link "$POD.crt" node.crt
              link "$POD.key" node.key
              link ca.crt ca.crt
              if [ -d data ]; then exit; fi

              # A node that restarts from its seed has forgotten its votes and acknowledgements.
              # Seeds expire, so that a forgotten one does not fill a lost volume.
              seed=/etc/graven-seed/$POD.tar.gz.gz
              if [ ! -e "$seed" ] || [ "$(date +%s)" -gt "$(cat /etc/graven-seed/expires)" ]; then
                echo "$POD has an empty volume and no valid seed." >&2
                echo "If this node has ever run, replace it: docs/install/kubernetes.md, Lost volume." >&2
                exit 2
              fi
              # After a power failure, `data` is either complete or absent.
              rm -rf unpacked
              mkdir unpacked
              gzip -dc "$seed" | tar -C unpacked -xz
              sync -f unpacked
              mv unpacked/data data
              rmdir unpacked
              sync .
          env:
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests: {cpu: 100m, memory: 64Mi}
            limits: {memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/graven}
            - {name: seed, mountPath: /etc/graven-seed, readOnly: true}
      containers:
        - name: graven
          image: graven
          command: [graven, start, --config, /var/lib/graven/graven.toml]
          ports:
            - {name: peer, containerPort: 5470, protocol: UDP}
            - {name: client-quic, containerPort: 5471, protocol: UDP}
            - {name: client-tcp, containerPort: 5471, protocol: TCP}
            - {name: https, containerPort: 5472, protocol: TCP}
            - {name: kafka, containerPort: 5473, protocol: TCP}
          # No startup probe: /livez succeeds while a node reads or repairs its log.
          livenessProbe:
            httpGet: {path: /livez, port: https, scheme: HTTPS}
            periodSeconds: 15
            # /livez waits 10 seconds for the protocol thread.
            timeoutSeconds: 12
            failureThreshold: 3
          readinessProbe:
            httpGet: {path: /readyz, port: https, scheme: HTTPS}
            # The pause between two evictions of a drain, which ignores `minReadySeconds`.
            initialDelaySeconds: 40
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests: {cpu: "1", memory: 1Gi}
            # The sum of a node's default limits, with a bucket: see docs/install/deployment.md.
            # No CPU limit: throttling delays heartbeats.
            limits: {memory: 23Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/graven}
            - {name: nodes, mountPath: /etc/graven, readOnly: true}
      volumes:
        - name: nodes
          secret: {secretName: graven-nodes, defaultMode: 0440}
        - name: seed
          secret: {secretName: graven-seed, defaultMode: 0440, optional: true}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
