apiVersion: v2
name: tinykv
description: A TiKV-compatible transactional key-value store
type: application
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.27.0-0"
