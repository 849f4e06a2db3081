# The guide is docs/kubernetes.md. Values marked "fixed" cannot be changed after the installation.

image:
  # No image is published. Build deploy/Dockerfile, and push it to your registry. The default cannot be pulled.
  repository: localhost/sinew
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # For example [{name: registry}].
  pullSecrets: []

# The number of nodes, at least 3. Before you lower it, run `sinew node remove` for the highest pods.
replicas: 3
# These two apply to a new cluster. Later, use `sinew partition auto` and `sinew node set`.
# With `partitions: auto`, data and load spread over the nodes that you add. A power of two up to 256 hashes the keys.
partitions: 1
replicationFactor: 3

# More flags of `sinew serve`, such as --auto-compaction-retention=1h, and what they need.
extraArgs: []
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# The volume of each node (fixed). An empty class selects the default one.
storage:
  size: 16Gi
  className: ""

resources:
  requests:
    cpu: 500m
    memory: 1Gi

tls:
  # A Secret with tls.crt, tls.key and ca.crt. It enables TLS for clients and peers. Whether it is set is fixed.
  secretName: ""
  # Require a certificate from clients. Peers always need one.
  clientCertAuth: false
  # Let cert-manager create and renew that Secret, for example {kind: ClusterIssuer, name: internal-ca}.
  issuerRef: {}

# A Secret whose key `token` admits new nodes. The default token is NAMESPACE/NAME, which is not secret.
joinTokenSecret: ""
# Let only the nodes of this release connect to the peer port.
networkPolicy: true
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
nodeSelector: {}
tolerations: []
priorityClassName: ""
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
  # With authentication: a Secret with the `username` and `password` of a user with the role root.
  credentialsSecret: ""
  # Use this PersistentVolumeClaim instead of creating one.
  existingClaim: ""
  # Space for the archive, or for keep + 1 snapshots.
  storage:
    size: 64Gi
    className: ""
  resources:
    requests:
      cpu: 100m
      memory: 256Mi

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

# Run idle pods instead of nodes, to restore or recover their volumes. The cluster is down meanwhile.
maintenance: false

# The DNS domain of the Kubernetes cluster (fixed).
clusterDomain: cluster.local
# Use "[::]" if pods have IPv6 addresses.
listenAddress: 0.0.0.0
