# A patch that gives the nodes the credentials of their bucket; see docs/bucket.md.
#
#   graven init ... --set bucket.url=s3://logs/prod --set bucket.region=eu-west-1 \
#       --set bucket.credentials=/etc/graven-bucket/credentials --set archive.local_bytes=8G \
#       --set archive.log_bytes=4G
#   kubectl create secret generic graven-bucket --from-file=credentials
#   kubectl patch statefulset graven --patch-file bucket.yaml
#
# The file `credentials` has the lines AWS_ACCESS_KEY_ID=... and AWS_SECRET_ACCESS_KEY=...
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
