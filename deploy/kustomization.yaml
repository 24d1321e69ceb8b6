# Runs kubernetes.yaml with TLS and certificates from cert-manager: kubectl apply -k deploy
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: default
resources: [kubernetes.yaml, cert-manager.yaml]
patches:
  - target: {kind: StatefulSet, name: kvstore}
    # The whole Secret is mounted, because Kubernetes does not update files that are mounted with subPath.
    patch: |
      - op: add
        path: /spec/template/spec/containers/0/args/-
        value: --tls=/tls
      - op: add
        path: /spec/template/spec/containers/0/volumeMounts/-
        value: {name: tls, mountPath: /tls, readOnly: true}
      - op: add
        path: /spec/template/spec/volumes
        value: [{name: tls, secret: {secretName: kvstore-node, defaultMode: 0440}}]
replacements:  # Writes the namespace into the host names of the node certificate.
  - source: {kind: Service, name: kvstore, fieldPath: metadata.namespace}
    targets:
      - select: {kind: Certificate, name: kvstore-node}
        fieldPaths: [spec.dnsNames.0]
        options: {delimiter: ., index: 2}
      - select: {kind: Certificate, name: kvstore-node}
        fieldPaths: [spec.dnsNames.1, spec.dnsNames.2]
        options: {delimiter: ., index: 1}
