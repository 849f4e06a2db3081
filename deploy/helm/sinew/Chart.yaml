apiVersion: v2
name: sinew
description: A strongly consistent, transactional key-value store that implements the etcd v3 API
type: application
version: 0.7.0
appVersion: 0.7.0
