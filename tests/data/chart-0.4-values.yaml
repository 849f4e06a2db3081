# The default values of the Helm chart of release 0.4.
image:
  repository: localhost/sinew
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []
replicas: 3
partitions: 1
replicationFactor: 3
extraArgs: []
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
storage:
  size: 16Gi
  className: ""
resources:
  requests:
    cpu: 500m
    memory: 1Gi
tls:
  secretName: ""
  clientCertAuth: false
  issuerRef: {}
joinTokenSecret: ""
networkPolicy: true
updateGuard: false
zones:
  enabled: false
  whenUnsatisfiable: DoNotSchedule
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
  url: ""
  envSecret: ""
  extraArgs: []
  intervalMinutes: 60
  keep: 24
  credentialsSecret: ""
  existingClaim: ""
  storage:
    size: 64Gi
    className: ""
  resources:
    requests:
      cpu: 100m
      memory: 256Mi
standby:
  from: ""
  envSecret: ""
  tlsSecret: ""
  resources:
    requests:
      cpu: 100m
      memory: 256Mi
maintenance: false
clusterDomain: cluster.local
listenAddress: 0.0.0.0
