# A patch that gives the nodes the credentials of their bucket; see docs/operate/bucket.md.
#
# Add these settings to `graven init`:
#
#       --set bucket.url=s3://logs/prod --set bucket.region=eu-west-1 \
#       --set bucket.credentials=/etc/graven-bucket/credentials \
#       --set archive.local_bytes=8G --set archive.log_bytes=4G
#
# Write the lines AWS_ACCESS_KEY_ID=... and AWS_SECRET_ACCESS_KEY=... into a file `credentials`.
# After the installation, run:
#
#   kubectl -n graven create secret generic graven-bucket --from-file=credentials
#   kubectl -n graven patch statefulset/graven --patch-file deploy/kubernetes/patches/bucket.yaml
#   deploy/kubernetes/rollout graven
#
# Running nodes notice a changed Secret. With a role for the pods' service account on EKS, this
# patch is not needed: set bucket.credentials to "container" (Pod Identity) or "web-identity" (IRSA).
spec:
  template:
    spec:
      containers:
        - name: graven
          volumeMounts:
            - {name: bucket, mountPath: /etc/graven-bucket, readOnly: true}
      volumes:
        - name: bucket
          secret: {secretName: graven-bucket, defaultMode: 0440}
