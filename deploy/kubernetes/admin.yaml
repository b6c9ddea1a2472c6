# An idle pod with the admin's certificate: kubectl exec deployment/graven-admin -- graven status
# `kubectl port-forward` is no substitute, because it does not forward UDP.
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: graven-admin
  labels: {app.kubernetes.io/name: graven-admin}
spec:
  replicas: 1
  selector:
    matchLabels: {app.kubernetes.io/name: graven-admin}
  template:
    metadata:
      labels: {app.kubernetes.io/name: graven-admin}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # As process 1, `sleep` ignores SIGTERM.
      terminationGracePeriodSeconds: 1
      securityContext:
        runAsNonRoot: true
        runAsUser: 5470
        runAsGroup: 5470
        fsGroup: 5470
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: admin
          image: graven
          command: [sleep, infinity]
          env:
            - {name: GRAVEN_CLIENT, value: /etc/graven/client.toml}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: client, mountPath: /etc/graven, readOnly: true}
      volumes:
        - name: client
          secret: {secretName: graven-admin, defaultMode: 0440}
