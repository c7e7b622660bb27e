image:
  repository: tombolo
  # Empty for the version of the chart.
  tag: ""

# A lower number removes the highest nodes from the cluster.
replicas: 3

# A Secret with the keys `secret` (between nodes) and `password` (of clients), which you create.
# Empty for the name of the release.
secretName: ""

# A Secret of the type kubernetes.io/tls. With it, clients must use TLS. To lower `replicas`, it
# needs the key `ca.crt`, and a certificate that also names RELEASE-0.RELEASE-nodes.
tlsSecretName: ""

# `required` puts every node on a machine of its own. `preferred` allows fewer machines than nodes.
antiAffinity: required

# The regions of a Kubernetes cluster that spans several, such as [eu-west-1, us-east-1]. The nodes
# are spread evenly over them, and each gets the Service RELEASE-REGION with only its own nodes.
# This also sets `failover-scope: site`, unless `settings` has that key.
sites: []

# The volume of each node, for snapshots and the log of strict tables.
storage:
  size: 4Gi
  # Empty for the default class.
  className: ""
  # A removed node does not start with its old volume. `Delete` deletes that when `replicas` falls,
  # but then `kubectl scale --replicas=0` deletes all data.
  whenScaled: Retain

resources:
  requests: {cpu: 250m, memory: 1Gi}
  # Every node holds all data, and refuses to grow beyond 70% of this.
  limits: {memory: 1Gi}

# Tables that every node creates before it serves a client, with the options of `tombolo create`:
#   tables:
#     rooms: {kind: bag, owner_down: hide, index: 4}
#     codes: {ttl: 5m, index: 5}
# A table that exists keeps its settings.
tables: {}

# Further settings of `tombolo serve`, as texts, such as `consistency: strict`.
settings: {}
