{{- $name := .Release.Name }}
{{- $secret := .Values.secretName | default $name }}
{{- $scheme := empty .Values.tlsSecretName | ternary "HTTP" "HTTPS" }}
{{- if lt (int .Values.replicas) 1 }}
{{- fail "replicas must be 1 or more: the last node cannot be removed. To stop all nodes, use `helm uninstall`" }}
{{- end }}
{{- if and .Values.tables (hasKey .Values.settings "tables") }}
{{- fail "tables cannot be combined with settings.tables: list all tables in one of the two" }}
{{- end }}
{{- if .Values.sites }}
{{- if semverCompare "<1.35.0-0" .Capabilities.KubeVersion.Version }}
{{- fail "sites needs Kubernetes 1.35 or later: older versions do not label pods with their region" }}
{{- else if hasKey .Values.settings "zone" }}
{{- fail "sites cannot be combined with settings.zone, which would put all nodes into one site" }}
{{- else if lt (int .Values.replicas) (len .Values.sites) }}
{{- fail "replicas must be at least the number of sites" }}
{{- end }}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ .Values.replicas }}
  # All pods start together, because no pod is ready before it finds the others. An update still
  # replaces one pod at a time, and waits until that pod is ready.
  podManagementPolicy: Parallel
  minReadySeconds: 5
  persistentVolumeClaimRetentionPolicy: {whenScaled: {{ .Values.storage.whenScaled }}, whenDeleted: Retain}
  selector:
    matchLabels: {app: {{ $name }}}
  template:
    metadata:
      labels: {app: {{ $name }}}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "7380"
        prometheus.io/scheme: {{ lower $scheme }}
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
      {{- if .Values.sites }}
      # Otherwise Kubernetes evicts all pods of a site that is partitioned for five minutes.
      tolerations:
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute}
      {{- end }}
      topologySpreadConstraints:
        {{- with .Values.sites }}
        - topologyKey: topology.kubernetes.io/region
          maxSkew: 1
          minDomains: {{ len . }}
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {app: {{ $name }}}
        {{- end }}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          # `DoNotSchedule` would refuse every machine that has no zone.
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: {{ $name }}}
      affinity:
        {{- with .Values.sites }}
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - {key: topology.kubernetes.io/region, operator: In, values: {{ toJson . }}}
        {{- end }}
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: {{ $name }}}
          {{- else if eq .Values.antiAffinity "preferred" }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: {{ $name }}}
          {{- else }}
          {{- fail "antiAffinity must be `required` or `preferred`" }}
          {{- end }}
      containers:
        - name: tombolo
          image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.Version }}
          ports:
            - {name: redis, containerPort: 7379}
            - {name: http, containerPort: 7380}
            - {name: cluster, containerPort: 7381}
          env:
            - name: TOMBOLO_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: TOMBOLO_DISCOVERY, value: "dns:{{ $name }}-nodes:7381"}
            {{- if not (hasKey .Values.settings "expect") }}
            # The number of replicas.
            - {name: TOMBOLO_EXPECT, value: "{{ .Values.replicas }}"}
            {{- end }}
            - {name: TOMBOLO_LISTEN, value: "0.0.0.0:7381"}
            {{- if not (hasKey .Values.settings "advertise") }}
            - {name: TOMBOLO_ADVERTISE, value: "$(TOMBOLO_NAME).{{ $name }}-nodes:7381"}
            {{- end }}
            {{- if not (hasKey .Values.settings "zone") }}
            # Kubernetes 1.35 copies these labels from the machine. A missing label is empty.
            - name: REGION
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/region']"}}
            - name: ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - {name: TOMBOLO_ZONE, value: "$(REGION)/$(ZONE)"}
            {{- end }}
            {{- if and .Values.sites (not (hasKey .Values.settings "failover-scope")) }}
            # In a network partition, each site keeps the pods in its Service.
            - {name: TOMBOLO_FAILOVER_SCOPE, value: site}
            {{- end }}
            {{- if not (hasKey .Values.settings "require-majority") }}
            # The Service leaves the connections to a pod open when the pod is no longer ready.
            - {name: TOMBOLO_REQUIRE_MAJORITY, value: "true"}
            {{- end }}
            # The root of the volume belongs to root.
            - {name: TOMBOLO_DATA_DIR, value: /data/tombolo}
            - name: TOMBOLO_SECRET
              valueFrom: {secretKeyRef: {name: {{ $secret }}, key: secret}}
            - name: TOMBOLO_PASSWORD
              valueFrom: {secretKeyRef: {name: {{ $secret }}, key: password}}
            {{- if .Values.tlsSecretName }}
            - {name: TOMBOLO_TLS_CERT, value: /tls/tls.crt}
            - {name: TOMBOLO_TLS_KEY, value: /tls/tls.key}
            {{- else if not (hasKey .Values.settings "private-network") }}
            # The Services have no address outside of the Kubernetes cluster.
            - {name: TOMBOLO_PRIVATE_NETWORK, value: "true"}
            {{- end }}
            {{- $tables := list }}
            {{- range $table, $options := .Values.tables }}
            {{- $words := list $table }}
            {{- range $key, $value := $options }}
            {{- /* Helm reads numbers as floats, and would print 100000000 as 1e+08. */}}
            {{- $text := kindIs "float64" $value | ternary (int64 $value) $value | toString }}
            {{- $words = append $words (printf "%s=%s" $key $text) }}
            {{- end }}
            {{- $tables = append $tables (join " " $words) }}
            {{- end }}
            {{- if $tables }}
            - {name: TOMBOLO_TABLES, value: {{ join "; " $tables | quote }}}
            {{- end }}
            {{- range $key, $value := .Values.settings }}
            - {name: TOMBOLO_{{ $key | upper | replace "-" "_" }}, value: {{ quote $value }}}
            {{- end }}
          volumeMounts:
            - {name: data, mountPath: /data}
            {{- if .Values.tlsSecretName }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
          # The node responds once it has loaded its files, which may take 15 minutes.
          startupProbe:
            httpGet: {path: /health, port: http, scheme: {{ $scheme }}}
            periodSeconds: 2
            failureThreshold: 450
          # In a network partition, the Service keeps only the side with the majority.
          readinessProbe:
            httpGet: {path: "/ready?majority", port: http, scheme: {{ $scheme }}}
            periodSeconds: 2
          livenessProbe:
            httpGet: {path: /health, port: http, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          lifecycle:
            preStop:
              # Clients are sent elsewhere before the node stops serving them.
              sleep: {seconds: 5}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
      {{- with .Values.tlsSecretName }}
      volumes:
        - name: tls
          secret: {secretName: {{ . }}, defaultMode: 0440}
      {{- end }}
  # For snapshots and the log of strict tables.
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
