# Three nodes on three machines, for Kubernetes 1.30 or later. Made from the chart in ops/helm by
# ops/kubernetes/render. The cluster must be able to pull `image` below. Then:
#
#   kubectl create secret generic tombolo --from-literal=secret="$(openssl rand -hex 32)" \
#       --from-literal=password="$(openssl rand -hex 16)"
#   kubectl apply -f tombolo.yaml
#
# Redis clients connect to tombolo:7379, browsers to tombolo:7380.
#
# Before you lower `replicas`, see "Scaling" in docs/how-to/kubernetes.md.
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tombolo
spec:
  maxUnavailable: 1
  # Without a majority no pod is ready, and the default would block every drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app: tombolo}
---
# The pods of this revision, for the chart's hook that removes surplus nodes.
apiVersion: v1
kind: ConfigMap
metadata:
  name: tombolo-pods
data:
  POD_0: remove
  POD_1: remove
  POD_2: remove
---
apiVersion: v1
kind: Service
metadata:
  name: tombolo
  labels: {app: tombolo}
spec:
  selector: {app: tombolo}
  # Applications expect all their connections to reach one server. The maximum timeout is a day.
  sessionAffinity: ClientIP
  sessionAffinityConfig: {clientIP: {timeoutSeconds: 86400}}
  ports:
    - {name: redis, port: 7379}
    - {name: http, port: 7380}
---
# The DNS name by which the nodes find each other.
apiVersion: v1
kind: Service
metadata:
  name: tombolo-nodes
  labels: {app: tombolo}
spec:
  clusterIP: None
  # A node is ready only once it has found the others.
  publishNotReadyAddresses: true
  selector: {app: tombolo}
  ports:
    - {name: cluster, port: 7381}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tombolo
spec:
  serviceName: tombolo-nodes
  replicas: 3
  # All pods start together, because no pod is ready before it finds the others. An update still
  # replaces one pod at a time, and waits until that pod is ready.
  podManagementPolicy: Parallel
  minReadySeconds: 5
  persistentVolumeClaimRetentionPolicy: {whenScaled: Retain, whenDeleted: Retain}
  selector:
    matchLabels: {app: tombolo}
  template:
    metadata:
      labels: {app: tombolo}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "7380"
        prometheus.io/scheme: http
    spec:
      terminationGracePeriodSeconds: 40
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 7381
        runAsGroup: 7381
        fsGroup: 7381
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          # `DoNotSchedule` would refuse every machine that has no zone.
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: tombolo}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: tombolo}
      containers:
        - name: tombolo
          image: tombolo:0.4.0
          ports:
            - {name: redis, containerPort: 7379}
            - {name: http, containerPort: 7380}
            - {name: cluster, containerPort: 7381}
          env:
            - name: TOMBOLO_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: TOMBOLO_DISCOVERY, value: "dns:tombolo-nodes:7381"}
            # The number of replicas.
            - {name: TOMBOLO_EXPECT, value: "3"}
            - {name: TOMBOLO_LISTEN, value: "0.0.0.0:7381"}
            - {name: TOMBOLO_ADVERTISE, value: "$(TOMBOLO_NAME).tombolo-nodes:7381"}
            # Kubernetes 1.35 copies these labels from the machine. A missing label is empty.
            - name: REGION
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/region']"}}
            - name: ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - {name: TOMBOLO_ZONE, value: "$(REGION)/$(ZONE)"}
            # The Service leaves the connections to a pod open when the pod is no longer ready.
            - {name: TOMBOLO_REQUIRE_MAJORITY, value: "true"}
            # The root of the volume belongs to root.
            - {name: TOMBOLO_DATA_DIR, value: /data/tombolo}
            - name: TOMBOLO_SECRET
              valueFrom: {secretKeyRef: {name: tombolo, key: secret}}
            - name: TOMBOLO_PASSWORD
              valueFrom: {secretKeyRef: {name: tombolo, key: password}}
            # The Services have no address outside of the Kubernetes cluster.
            - {name: TOMBOLO_PRIVATE_NETWORK, value: "true"}
          volumeMounts:
            - {name: data, mountPath: /data}
          # The node responds once it has loaded its files, which may take 15 minutes.
          startupProbe:
            httpGet: {path: /health, port: http, scheme: HTTP}
            periodSeconds: 2
            failureThreshold: 450
          # In a network partition, the Service keeps only the side with the majority.
          readinessProbe:
            httpGet: {path: "/ready?majority", port: http, scheme: HTTP}
            periodSeconds: 2
          livenessProbe:
            httpGet: {path: /health, port: http, scheme: HTTP}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          lifecycle:
            preStop:
              # Clients are sent elsewhere before the node stops serving them.
              sleep: {seconds: 5}
          resources:
            limits:
              memory: 1Gi
            requests:
              cpu: 250m
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
  # For snapshots and the log of strict tables.
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 4Gi}
