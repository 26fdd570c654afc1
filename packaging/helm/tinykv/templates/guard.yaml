{{- $schedulers := include "tinykv.podNames" (list . "scheduler") }}
{{- $stores := include "tinykv.podNames" (list . "store") | required "set store.replicas or store.zones" }}

{{- /* The hook also finds members that are down, but this check is quicker and survives --no-hooks. */}}
{{- range $pod := (lookup "v1" "Pod" .Release.Namespace "").items }}
{{- range $role, $kept := dict "scheduler" $schedulers "store" $stores }}
{{- $isOwn := eq (toString $pod.spec.subdomain) (print (include "tinykv.name" $) "-" $role) }}
{{- if and $isOwn (not (has $pod.metadata.name (splitList " " $kept))) }}
{{- range $pod.status.conditions }}
{{- if and (eq .type "Ready") (eq .status "True") }}
{{- fail (printf "cannot delete the pod %s, which is still serving: first remove its %s with `tinykv %s remove`, and wait until it exits" $pod.metadata.name $role (replace "store" "stores" $role)) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "tinykv.metadata" (list . "guard") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{ include "tinykv.podLabels" (list . "guard") }}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      {{- $env := list }}
      {{- range $name, $value := dict "NAME" (include "tinykv.name" .) "DOMAIN" (include "tinykv.domain" .) "SCHEDULERS" $schedulers "STORES" $stores }}
      {{- $env = append $env (dict "name" $name "value" $value) }}
      {{- end }}
      {{- include "tinykv.scriptPod" (list . "guard" $env) | nindent 6 }}
