# Runs an application with web and background workers: kubectl apply -f deploy/application.yaml
# First build the image and create the Secret shop-secret, as in docs/deployment.md. Each container also works alone.
apiVersion: v1
kind: Service
metadata:
  name: shop  # For requests. It routes only to pods that are ready.
spec:
  selector: {app: shop}
  ports:
    - {port: 80, targetPort: http}
---
apiVersion: v1
kind: Service
metadata:
  name: shop-peers  # For the seeds.
spec:
  clusterIP: None  # The name resolves to all pods.
  publishNotReadyAddresses: true  # A pod may found the cluster only after it has found itself under this name.
  selector: {cluster: shop}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shop
spec:
  maxUnavailable: 1  # Otherwise draining a node could evict every copy of the maps and the job records.
  selector:
    matchLabels: {app: shop}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop
spec:
  replicas: 4
  strategy:
    rollingUpdate:
      maxUnavailable: 0  # An old pod stops only after a new one has copied the maps and the job records.
      maxSurge: 50%
  minReadySeconds: 30  # As long as DNS answers are cached, so that even a stale answer names a running pod.
  selector:
    matchLabels: {app: shop}
  template:
    metadata:
      labels: {app: shop, cluster: shop}
    spec:
      terminationGracePeriodSeconds: 35  # 5 for preStop, and 30 for the last requests and a Replicator's handover.
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: web
          image: shop
          command: [uvicorn, "container_web:app", --host=0.0.0.0, --port=8000]
          env:
            - name: POD_IP  # Peers could resolve a pod's name to an old address, so it advertises its IP address.
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: GOSSIPER_LISTEN, value: "0.0.0.0:7000"}
            - {name: GOSSIPER_ADVERTISE, value: "$(POD_IP):7000"}
            - {name: GOSSIPER_SEEDS, value: "dns:shop-peers:7000,dns:shop-peers:7001"}
            - name: GOSSIPER_SECRET
              valueFrom: {secretKeyRef: {name: shop-secret, key: secret}}
          ports:
            - {name: http, containerPort: 8000}
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
          lifecycle:
            preStop:
              sleep: {seconds: 5}  # Requests still arrive until every proxy has removed this pod.
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
        - name: worker
          image: shop
          command: [python, container_worker.py]
          env:
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: GOSSIPER_LISTEN, value: "0.0.0.0:7001"}  # The containers of a pod share their ports.
            - {name: GOSSIPER_ADVERTISE, value: "$(POD_IP):7001"}
            - {name: GOSSIPER_SEEDS, value: "dns:shop-peers:7000,dns:shop-peers:7001"}
            - name: GOSSIPER_SECRET
              valueFrom: {secretKeyRef: {name: shop-secret, key: secret}}
          ports:
            - {name: status, containerPort: 7300}
          readinessProbe:  # A worker gets no requests, but a rollout must wait until it has joined.
            httpGet: {path: /readyz, port: status}
            periodSeconds: 2
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
