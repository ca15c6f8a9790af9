apiVersion: v2
name: tidegate
description: A rate limiter for APIs that run in several regions. One release is one region.
type: application
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.25.0-0"
