apiVersion: v2
name: tombolo
description: A Redis-compatible, active-active replicated in-memory data store
# Also the tag of the image.
version: 0.4.0
# For `preStop.sleep`: the image has no shell.
kubeVersion: ">=1.30.0-0"
