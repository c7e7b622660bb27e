apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {app: {{ .Release.Name }}}
spec:
  selector: {app: {{ .Release.Name }}}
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
  name: {{ .Release.Name }}-nodes
  labels: {app: {{ .Release.Name }}}
spec:
  clusterIP: None
  # A node is ready only once it has found the others.
  publishNotReadyAddresses: true
  selector: {app: {{ .Release.Name }}}
  ports:
    - {name: cluster, port: 7381}
{{- range .Values.sites }}
---
# For the clients of one site. `trafficDistribution` knows no regions: for a zone without a ready
# pod, it would choose among all sites.
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-{{ . }}
  labels: {app: {{ $.Release.Name }}}
spec:
  selector: {app: {{ $.Release.Name }}, topology.kubernetes.io/region: {{ quote . }}}
  sessionAffinity: ClientIP
  sessionAffinityConfig: {clientIP: {timeoutSeconds: 86400}}
  ports:
    - {name: redis, port: 7379}
    - {name: http, port: 7380}
{{- end }}
