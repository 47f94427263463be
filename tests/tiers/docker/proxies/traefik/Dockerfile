FROM traefik:3
COPY routes.yaml tls.yaml /config/
CMD ["traefik", "--entrypoints.https.address=:443", "--providers.file.directory=/config"]
