apiVersion: v2
name: tombolo
description: A replicated in-memory data store that speaks the Redis protocol
# Also the tag of the image.
version: 0.4.0-dev
# For `preStop.sleep`: the image has no shell.
kubeVersion: ">=1.30.0-0"
