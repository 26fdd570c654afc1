{{- range $role := list "scheduler" "store" }}
---
# Any two pods of a role may hold a majority of some Raft group.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "tinykv.metadata" (list $ $role) | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "tinykv.labels" (list $ $role) | nindent 6 }}
{{- end }}
