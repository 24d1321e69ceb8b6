# Issues the certificates for deploy/kubernetes.yaml. It requires cert-manager: kubectl apply -k deploy
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: kvstore-bootstrap
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: kvstore-ca
spec:
  secretName: kvstore-ca
  issuerRef: {name: kvstore-bootstrap}
  isCA: true
  commonName: kvstore-ca
  duration: 87600h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}  # A new key would invalidate all certificates.
---
# Anyone who may create a Certificate or read Secrets in this namespace can obtain any role.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: kvstore
spec:
  ca: {secretName: kvstore-ca}
---
# All pods share this certificate.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: kvstore-node
spec:
  secretName: kvstore-node
  issuerRef: {name: kvstore}
  uris: [spiffe://kvstore/node/kvstore]
  dnsNames:  # kustomization.yaml replaces "default" with its namespace.
    - "*.kvstore.default.svc"  # The pods. A wildcard needs at least two labels after it, so *.kvstore is invalid.
    - kvstore.default.svc  # The services, for callers in other namespaces.
    - kvstore.default.svc.cluster.local
    - kvstore-clients.default.svc
    - kvstore-clients.default.svc.cluster.local
    - kvstore  # The services, for seeds and clients in this namespace.
    - kvstore-clients
  ipAddresses: [127.0.0.1]  # For nodetool inside a pod.
  usages: [digital signature, server auth, client auth]
  duration: 2160h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
---
# Mount this Secret in an application that reads and writes rows. Give each application its own Certificate.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: kvstore-client
spec:
  secretName: kvstore-client
  issuerRef: {name: kvstore}
  uris: [spiffe://kvstore/client/application]
  usages: [digital signature, client auth]
  duration: 2160h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
