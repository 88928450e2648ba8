apiVersion: v2
name: flexlog
description: A FlexLog cluster, a shared log for serverless runtimes
type: application
version: 0.1.3
appVersion: "0.1.3"
kubeVersion: ">=1.27.0-0"
