{{- if include "tinykv.hasUpdater" . }}
{{- $metadata := include "tinykv.metadata" (list . "updater") }}
{{- $name := (fromYaml $metadata).name }}
{{- $pods := print (include "tinykv.podNames" (list . "scheduler")) (include "tinykv.podNames" (list . "store")) | trim | splitList " " }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- $metadata | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- $metadata | nindent 2 }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], verbs: [list]}
  - {apiGroups: [""], resources: [pods], verbs: [list]}
  - {apiGroups: [""], resources: [pods], verbs: [delete], resourceNames: {{ toJson $pods }}}
  - {apiGroups: [""], resources: [pods/eviction], verbs: [create], resourceNames: {{ toJson $pods }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}
---
# Each change replaces the updater, which is ready once all pods are. `helm --wait` relies on that.
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- $metadata | nindent 2 }}
spec:
  strategy: {type: Recreate}
  progressDeadlineSeconds: 86400
  selector:
    matchLabels:
      {{- include "tinykv.labels" (list . "updater") | nindent 6 }}
  template:
    metadata:
      labels: {{ include "tinykv.podLabels" (list . "updater") }}
      annotations:
        tinykv/checksum: {{ include (print .Template.BasePath "/statefulsets.yaml") . | sha256sum | quote }}
    spec:
      serviceAccountName: {{ $name }}
      {{- include "tinykv.scriptPod" (list . "updater" (list (dict "name" "RELEASE" "value" .Release.Name))) | nindent 6 }}
          readinessProbe:
            exec: {command: [test, -e, /tmp/ready]}
            periodSeconds: 2
            failureThreshold: 1
{{- end }}
