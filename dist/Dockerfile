# docker build -t graven OUT, where OUT is the output directory of `dist/build`.
FROM debian:bookworm-slim
RUN useradd --system --uid 5470 --user-group --home-dir /var/lib/graven graven \
    && install -d -o graven -g graven /var/lib/graven
# Root certificates, for a bucket.
COPY --from=buildpack-deps:bookworm-curl /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY graven /usr/bin/graven
USER graven
# Data must be on a volume: other files are lost with the container.
VOLUME /var/lib/graven
EXPOSE 5470/udp 5471/udp 5471/tcp 5472/tcp 5473/tcp
ENTRYPOINT ["/usr/bin/graven"]
