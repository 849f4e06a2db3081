# The guide is docs/kubernetes.md. Values marked "fixed" cannot be changed after the installation.

# Objects are named RELEASE-sinew. The first value replaces `sinew`, also in the labels, and the second the whole name
# (both fixed).
nameOverride: ""
fullnameOverride: ""

image:
  # No image is published. Build deploy/Dockerfile, and push it to your registry. The default cannot be pulled.
  repository: localhost/sinew
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # For example [{name: registry}].
  pullSecrets: []

# The number of nodes: at least 3, or 1 for development. Before you lower it, run `sinew node remove` for the highest
# pods.
replicas: 3
# These two apply to a new cluster. Later, use `sinew partition auto` and `sinew node set`.
# With `partitions: auto`, data and load spread over the nodes that you add. A power of two up to 256 hashes the keys.
partitions: 1
replicationFactor: 3

# How much history is kept, such as 1h. If it is empty, history grows until a client compacts it or it fills the quota.
autoCompactionRetention: ""
# The limit for the keys, values and history of a node, such as 4Gi. The default is half of storage.size after
# subtracting 1 GB, and at least 2Gi.
quota: ""

# More flags of `sinew serve`, such as --max-txn-ops=512, and what they need.
extraArgs: []
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
# The nodes' /tmp. With a size, each pod gets a volume that is deleted with it; an empty class selects the default one.
# Without a size, /tmp is on the disk of the Kubernetes node.
scratch:
  size: ""
  className: ""

# The volume of each node (fixed). An empty class selects the default one.
storage:
  size: 16Gi
  className: ""

resources:
  requests:
    cpu: 500m
    memory: 1Gi

# Whether TLS is enabled, with `generate` or with `secretName`, is fixed.
tls:
  # Create certificates, with one CA for clients and another for peers. Not for `helm template`, which cannot keep them.
  generate: false
  # Further names for the certificate of `generate` or `issuerRef`, such as that of a load balancer.
  extraDnsNames: []
  # A Secret with tls.crt, tls.key and ca.crt, for clients and peers.
  secretName: ""
  # Require a certificate from clients. Peers always need one.
  clientCertAuth: false
  # Let cert-manager create and renew that Secret, for example {kind: ClusterIssuer, name: internal-ca}.
  issuerRef: {}

auth:
  # A Secret with the password of root, and its key there. It enables authentication. If that is enabled already, root
  # keeps its password, and the Secret must have the same one. A final line break counts as part of the password.
  rootPasswordSecret: ""
  rootPasswordKey: password

# The Service for clients.
service:
  # ClusterIP (the default), NodePort or LoadBalancer.
  type: ""
  annotations: {}

# The account of all pods. They need no permissions in Kubernetes, but the backup may need a cloud's role.
serviceAccount:
  create: false
  # The default is the name of the StatefulSet with `create`, and otherwise the namespace's default account.
  name: ""
  annotations: {}

# Objects for the Prometheus Operator. `labels` are those by which your Prometheus selects them. The PodMonitor
# needs `metricsFrom`.
podMonitor:
  enabled: false
  # The default is that of Prometheus.
  interval: ""
  labels: {}
prometheusRule:
  enabled: false
  # The job that scrapes the nodes. The default is that of the PodMonitor, NAMESPACE/NAME.
  job: ""
  labels: {}

# A Secret whose key `token` admits new nodes, and lets them download the snapshot of restore.from. By default, the
# chart generates a random token. `helm template` cannot keep one, so it needs this value unless TLS is enabled.
joinTokenSecret: ""
# Let only the nodes of this release connect to the peer port, and only `metricsFrom` to the metrics port.
networkPolicy: true
# Who may scrape port 2381, which shows the names of queues, limits and archives without authentication. The format is
# that of `from` in a NetworkPolicy: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}].
metricsFrom: []
# Let rolling updates wait until all pods are ready. Recommended unless Kubernetes has the feature gate
# MaxUnavailableStatefulSet, which is on by default from 1.37. It installs a cluster-scoped ValidatingAdmissionPolicy,
# which not every user may create.
updateGuard: false

zones:
  # Spread the pods evenly over the zones, and the replicas too. Every Kubernetes node needs a zone label.
  enabled: false
  whenUnsatisfiable: DoNotSchedule
# Whether two pods may share a Kubernetes node if there is no other: preferred allows it, and required does not.
antiAffinity: preferred
# The affinity of the nodes' pods. A podAntiAffinity here replaces that of `antiAffinity`.
affinity: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
# Labels for all objects and pods, and for the pods only.
commonLabels: {}
podLabels: {}
# For the nodes' pods. `backup` and `standby` have their own.
podAnnotations: {}
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

backup:
  enabled: false
  # The archive of `sinew backup run`: s3://BUCKET/PREFIX, or /backups for the volume below. If it is empty, the pod
  # saves only snapshots to the volume.
  url: ""
  # A Secret whose keys become variables: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and so on.
  envSecret: ""
  # Further flags of `sinew backup run`, such as --retention=30d.
  extraArgs: []
  # Without a URL: the interval between snapshots, and how many are kept.
  intervalMinutes: 60
  keep: 24
  # A Secret with the `username` and `password` of a user with the role root. The default is auth.rootPasswordSecret.
  credentialsSecret: ""
  # Use this PersistentVolumeClaim instead of creating one.
  existingClaim: ""
  # Space for the archive, or for 2 * keep + 1 snapshots: those from before a restore are never deleted.
  storage:
    size: 64Gi
    className: ""
  resources:
    requests:
      cpu: 100m
      memory: 256Mi
  # Like the top-level values of the same names. /tmp needs space for two snapshots, and a restore for three.
  podAnnotations: {}
  extraVolumes: []
  extraVolumeMounts: []
  scratch:
    size: ""
    className: ""

# Starts from a backup if the volumes of all nodes are empty, and has no effect otherwise. It runs in the backup pod,
# with the envSecret, volumes, resources, annotations and scratch space of `backup`, even if that is not enabled.
restore:
  # An archive, s3://BUCKET/PREFIX or /backups, or a snapshot file in the backup pod, /backups/FILE or /tmp/FILE.
  from: ""
  # A moment in the archive: a time such as 2027-01-31T09:58:00Z, or a revision. The default is the latest state.
  toTime: ""
  toRevision: 0
  # A restore adopts its archive only once. Raise this number for another restore with the same values.
  id: 0

# Runs `sinew migrate` in a release that was restored with --standby. Remove it after the switch.
standby:
  # The endpoints of the source, separated by commas, or s3://BUCKET/PREFIX.
  from: ""
  # A Secret whose keys become variables: SINEW_USER and SINEW_FROM_USER, or those of the bucket.
  envSecret: ""
  # If the source uses TLS: a Secret with its ca.crt, and the tls.crt and tls.key of a client.
  tlsSecret: ""
  resources:
    requests:
      cpu: 100m
      memory: 256Mi
  # Like the top-level values of the same names. /tmp may have to hold a snapshot of the source.
  podAnnotations: {}
  extraVolumes: []
  extraVolumeMounts: []
  scratch:
    size: ""
    className: ""

# Run idle pods instead of nodes, to restore or recover their volumes. The cluster is down meanwhile.
maintenance: false

# The DNS domain of the Kubernetes cluster (fixed).
clusterDomain: cluster.local
# Use "[::]" if pods have IPv6 addresses.
listenAddress: 0.0.0.0
