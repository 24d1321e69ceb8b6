# Runs kubernetes.yaml with certificates from cert-manager instead of a secret: kubectl apply -k deploy
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: default
resources: [kubernetes.yaml, cert-manager.yaml]
patches:
  - target: {kind: StatefulSet, name: kvstore}
    # A projected volume puts the deny list beside ca.crt. Kubernetes would not update a file mounted with subPath.
    patch: |
      - op: test
        path: /spec/template/spec/containers/0/env/0/name
        value: GOSSIPER_SECRET_FILE
      - op: replace
        path: /spec/template/spec/containers/0/env/0
        value: {name: GOSSIPER_TLS, value: /credentials}
      - op: replace
        path: /spec/template/spec/volumes/0
        value:
          name: credentials
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: kvstore-node}
              - configMap: {name: kvstore-deny, optional: true}
replacements:  # Writes the namespace into the host names of the node certificate.
  - source: {kind: Service, name: kvstore, fieldPath: metadata.namespace}
    targets:
      - select: {kind: Certificate, name: kvstore-node}
        fieldPaths: [spec.dnsNames.0]
        options: {delimiter: ., index: 2}
      - select: {kind: Certificate, name: kvstore-node}
        fieldPaths: [spec.dnsNames.1, spec.dnsNames.2, spec.dnsNames.3, spec.dnsNames.4]
        options: {delimiter: ., index: 1}
