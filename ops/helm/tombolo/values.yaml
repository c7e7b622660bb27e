image:
  repository: tombolo
  # If empty, the chart's version is used.
  tag: ""

# The number of nodes. If you lower it, the chart removes the pods with the highest ordinals from the
# cluster.
replicas: 3

# The name of a Secret that you create. It needs the keys `secret` (the cluster secret, with which
# nodes authenticate each other) and `password` (for clients). If empty, the release name is used.
secretName: ""

# The name of a Secret of the type kubernetes.io/tls. If set, clients must use TLS. Before you lower
# `replicas`, the Secret also needs the key `ca.crt`, and its certificate must include the host name
# RELEASE-0.RELEASE-nodes, because the hook that removes nodes connects to that host.
tlsSecretName: ""

# `required` puts every node on a machine of its own. `preferred` allows fewer machines than nodes.
antiAffinity: required

# If the Kubernetes cluster spans several regions, list them here, such as [eu-west-1, us-east-1].
# The nodes are spread evenly over the regions. Each region gets a Service named RELEASE-REGION that
# contains only the nodes of that region.
# This also sets `failover-scope: site`, unless `settings` has that key.
sites: []

# The volume of each node, for snapshots and the log of strict tables.
storage:
  size: 4Gi
  # If empty, the default storage class is used.
  className: ""
  # What happens to a node's volume when you lower `replicas`: `Retain` or `Delete`. A removed node
  # refuses to start with its old volume, so with `Retain`, delete the volume before you scale up
  # again. `Delete` does that automatically, but then `kubectl scale --replicas=0` deletes all data.
  whenScaled: Retain

resources:
  requests: {cpu: 250m, memory: 1Gi}
  # Every node stores all data. At 70% of this limit, a node refuses writes that need more memory.
  limits: {memory: 1Gi}

# Tables that every node creates before it serves a client, with the options of `tombolo create`:
#   tables:
#     rooms: {kind: bag, owner_down: hide, index: 4}
#     codes: {ttl: 5m, index: 5}
# If a table already exists, it keeps its configuration.
tables: {}

# Further settings of `tombolo serve`, as strings, such as `consistency: strict`.
settings: {}
