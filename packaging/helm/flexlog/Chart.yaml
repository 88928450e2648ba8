apiVersion: v2
name: flexlog
description: A FlexLog cluster, a shared log for serverless runtimes
type: application
version: 0.2.0
appVersion: "0.2.0"
kubeVersion: ">=1.27.0-0"
