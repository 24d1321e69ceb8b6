# Runs three nodes from the image that deploy/Dockerfile builds: kubectl apply -f deploy/kubernetes.yaml
# First create the Secret kvstore-secret, as in docs/deployment.md. For cert-manager instead, see kustomization.yaml.
apiVersion: v1
kind: Service
metadata:
  name: kvstore
  labels: {app: kvstore}
spec:
  clusterIP: None  # The service name resolves to all pods, and each pod gets its own DNS name.
  publishNotReadyAddresses: true  # Pods must discover each other before they can become ready.
  selector: {app: kvstore}
  ports:
    - {name: peers, port: 7000}
    - {name: clients, port: 9042}
    - {name: web, port: 7300}
---
apiVersion: v1
kind: Service
metadata:
  name: kvstore-clients
spec:
  clusterIP: None  # The name resolves to the pods that are ready, so a client that leaves one can choose another.
  selector: {app: kvstore}
  ports:
    - {name: clients, port: 9042}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvstore
spec:
  maxUnavailable: 1  # Keeps two of the three copies of every row available.
  selector:
    matchLabels: {app: kvstore}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvstore
spec:
  serviceName: kvstore
  replicas: 3
  podManagementPolicy: Parallel  # After a full outage, all pods must start together.
  selector:
    matchLabels: {app: kvstore}
  template:
    metadata:
      labels: {app: kvstore}
    spec:
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        fsGroup: 1000
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: kvstore}
      containers:
        - name: kvstore
          image: gossiper
          args:
            - kvstore
            - serve
            - --data-dir=/data
            - --listen=0.0.0.0:7000
            - --advertise=$(POD_NAME).kvstore.$(POD_NAMESPACE).svc:7000
            - --seeds=dns:kvstore:7000
            - --listen-clients=0.0.0.0:9042
            - --listen-web=0.0.0.0:7300
            - --log-format=json
          env:
            - name: GOSSIPER_SECRET_FILE  # Commands that you run with `kubectl exec` use it too.
              value: /credentials/secret
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
          ports:
            - {name: peers, containerPort: 7000}
            - {name: clients, containerPort: 9042}
            - {name: web, containerPort: 7300}
          startupProbe:  # A node reads its whole store when it starts.
            httpGet: {path: /healthz, port: web}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /healthz, port: web}
            failureThreshold: 6
          readinessProbe:  # A new or wiped node is ready once it has its rows, so a rollout waits for it.
            httpGet: {path: /readyz, port: web}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: credentials, mountPath: /credentials, readOnly: true}
      volumes:
        - name: credentials
          secret: {secretName: kvstore-secret, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
