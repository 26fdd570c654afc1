{{/*
The name of the client Service, and the prefix of all other names. The name of a StatefulSet may
have 52 characters, of which "-scheduler" takes 10.
*/}}
{{- define "tinykv.name" -}}
{{- $name := ternary .Release.Name (print .Release.Name "-tinykv") (contains "tinykv" .Release.Name) }}
{{- if gt (len $name) 42 }}
{{- fail (printf "the name %s has more than 42 characters: use a shorter release name" $name) }}
{{- end }}
{{- $name }}
{{- end }}

{{/* The DNS suffix of the release's Services. */}}
{{- define "tinykv.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The labels of a component, which also select its pods. Takes the root and the component. */}}
{{- define "tinykv.labels" -}}
app.kubernetes.io/name: tinykv
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The metadata of a component's objects. Takes the root and the component. */}}
{{- define "tinykv.metadata" -}}
name: {{ include "tinykv.name" (first .) }}-{{ last . }}
namespace: {{ (first .).Release.Namespace | quote }}
labels:
  {{- include "tinykv.labels" . | nindent 2 }}
{{- end }}

{{/* The addresses of all schedulers, separated by commas. */}}
{{- define "tinykv.schedulers" -}}
{{- $set := print (include "tinykv.name" .) "-scheduler" }}
{{- range $ordinal := until (int .Values.scheduler.replicas) }}
{{- if $ordinal }},{{ end }}{{ $set }}-{{ $ordinal }}.{{ $set }}.{{ include "tinykv.domain" $ }}:2379
{{- end }}
{{- end }}

{{/* One --config argument per setting. Takes a name prefix and a map, which may be nested. */}}
{{- define "tinykv.settings" -}}
{{- range $key, $value := last . }}
{{- $name := print (first $) $key }}
{{- if kindIs "map" $value }}
{{- include "tinykv.settings" (list (print $name ".") $value) }}
{{- else if kindIs "slice" $value }}
- {{ printf "--config=%s=%s" $name (join "," $value) | quote }}
{{- else if not (kindIs "invalid" $value) }}
{{- /* Without toJson, a large number would be printed with an exponent. */}}
- {{ printf "--config=%s=%s" $name (ternary $value (toJson $value) (kindIs "string" $value)) | quote }}
{{- end }}
{{- end }}
{{- end }}

{{/* The fields that all pods share. */}}
{{- define "tinykv.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
securityContext: {{ toJson .Values.podSecurityContext }}
{{- end }}

{{/* The fields that all containers share. */}}
{{- define "tinykv.container" -}}
{{- $repository := required "set image.repository to your build of packaging/Dockerfile" .Values.image.repository -}}
image: "{{ $repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* The environment that connects to the cluster. Commands under `kubectl exec` inherit it. */}}
{{- define "tinykv.clientEnv" -}}
- name: TINYKV_SCHEDULER__ENDPOINTS
  value: {{ include "tinykv.schedulers" . }}
{{- if .Values.tls.secretName }}
- {name: TINYKV_SECURITY__CA_PATH, value: /etc/tinykv/tls/ca.crt}
- {name: TINYKV_SECURITY__CERT_PATH, value: /etc/tinykv/tls/tls.crt}
- {name: TINYKV_SECURITY__KEY_PATH, value: /etc/tinykv/tls/tls.key}
{{- end }}
{{- end }}

{{/* The ports of a role, by name. */}}
{{- define "tinykv.ports" -}}
{{ ternary "client: 2379" "{client: 20160, status: 20180}" (eq . "scheduler") }}
{{- end }}
