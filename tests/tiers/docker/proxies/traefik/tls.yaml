tls:
  certificates:
    - { certFile: /tls/certificate.pem, keyFile: /tls/key.pem }
