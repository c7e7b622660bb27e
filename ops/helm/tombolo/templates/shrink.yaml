{{- /*
Runs `tombolo remove` for each surplus pod, highest first, before the StatefulSet shrinks.

The template cannot know which pods exist: `lookup` is empty under Argo CD, and a rollback runs the
hooks as they were rendered for the old revision. The image has no shell either. So the Job has a
container for each pod that may be surplus, and Kubernetes fills in its subcommand from two
ConfigMaps:

  RELEASE-shrink  belongs to the hook. It gives `--version`, which does nothing.
  RELEASE-pods    belongs to the release, so a hook still sees that of the running revision. It
                  overrides the first with `remove` for each pod that exists.

`--if-exists` lets a repeated Job pass the nodes that an earlier attempt has removed.

Without surplus pods the Job contacts no node, so it cannot block the repair of a cluster that is
down.
*/}}
{{- $name := .Release.Name }}
{{- $replicas := int .Values.replicas }}
{{- $first_beyond_reach := add $replicas 6 | int }}
{{- $candidates := untilStep $replicas (add1 $first_beyond_reach | int) 1 -}}
# The pods of this revision, for the chart's hook that removes surplus nodes.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-pods
data:
  {{- range until $replicas }}
  POD_{{ . }}: remove
  {{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-shrink
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data:
  {{- range $candidates }}
  POD_{{ . }}: --version
  {{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-shrink
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  # Helm gives up after five minutes. No node may be removed after that.
  activeDeadlineSeconds: 280
  template:
    metadata:
      # With the label of the nodes, this pod would count for their Services and their budget.
      labels: {app: {{ $name }}-shrink}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 7381
        runAsGroup: 7381
        seccompProfile: {type: RuntimeDefault}
      # Init containers run one after the other, and stop at the first failure.
      initContainers:
        {{- range reverse $candidates }}
        {{- if eq . $replicas }}
      containers:
        {{- end }}
        {{- if eq . $first_beyond_reach }}
        # If this pod exists, the unknown flag fails the Job before any node is removed.
        - name: limit
          args: ["$(POD_{{ . }})", --lower-replicas-by-at-most-6]
        {{- else }}
        - name: remove-{{ . }}
          args: ["$(POD_{{ . }})", {{ $name }}-{{ . }}, --http, "{{ $name }}-0.{{ $name }}-nodes:7380", --if-exists]
        {{- end }}
          image: {{ $.Values.image.repository }}:{{ $.Values.image.tag | default $.Chart.Version }}
          # Argo CD runs the hook before the first sync, too. So all of the release is optional.
          envFrom:
            - configMapRef: {name: {{ $name }}-shrink}
            - configMapRef: {name: {{ $name }}-pods, optional: true}
          env:
            - name: TOMBOLO_PASSWORD
              valueFrom:
                secretKeyRef: {name: {{ $.Values.secretName | default $name }}, key: password, optional: true}
            {{- if $.Values.tlsSecretName }}
            - {name: TOMBOLO_CA, value: /tls/ca.crt}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests: {cpu: 50m, memory: 128Mi}
            limits: {memory: 128Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
        {{- end }}
      {{- with .Values.tlsSecretName }}
      volumes:
        - name: tls
          secret:
            secretName: {{ . }}
            optional: true
            items: [{key: ca.crt, path: ca.crt}]
      {{- end }}
