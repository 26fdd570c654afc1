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

{{/* The StatefulSets of a role as JSON, by name. Takes the root and the role. */}}
{{- define "tinykv.sets" -}}
{{- $values := get (first .).Values (last .) }}
{{- $name := print (include "tinykv.name" (first .)) "-" (last .) }}
{{- $sets := dict $name (dict "replicas" $values.replicas) }}
{{- range $zone, $replicas := $values.zones }}
{{- $zoned := print $name "-" (regexReplaceAll "[^a-z0-9]" (lower $zone) "-") }}
{{- if or (gt (len $zoned) 52) (hasKey $sets $zoned) }}
{{- fail (printf "the name %s is ambiguous or has more than 52 characters: use a shorter release name" $zoned) }}
{{- end }}
{{- $_ := set $sets $zoned (dict "replicas" $replicas "zone" $zone) }}
{{- end }}
{{- toJson $sets }}
{{- end }}

{{/* The names of a role's pods, each followed by a space. Takes the root and the role. */}}
{{- define "tinykv.podNames" -}}
{{- range $name, $set := include "tinykv.sets" . | fromJson }}
{{- range until (int $set.replicas) }}{{ $name }}-{{ . }} {{ end }}
{{- end }}
{{- end }}

{{/* A value as text. Without toJson, a large number would be printed with an exponent. */}}
{{- define "tinykv.text" -}}
{{ ternary . (toJson .) (kindIs "string" .) }}
{{- end }}

{{/* A map whose values Kubernetes requires to be strings, as JSON. */}}
{{- define "tinykv.strings" -}}
{{- $strings := dict }}
{{- range $key, $value := . }}{{ $_ := set $strings $key (include "tinykv.text" $value) }}{{ end }}
{{- toJson $strings }}
{{- end }}

{{/* The labels of a component's pods, as JSON. Takes the root and the component. */}}
{{- define "tinykv.podLabels" -}}
{{- $own := (get (first .).Values (last .) | default dict).podLabels | default dict }}
{{- $labels := merge (include "tinykv.labels" . | fromYaml) $own ((first .).Values.podLabels | default dict) }}
{{- include "tinykv.strings" $labels }}
{{- end }}

{{/* Adds nested settings to a map by their full names. Takes that map, a prefix and the settings. */}}
{{- define "tinykv.flatten" -}}
{{- $flat := first . }}
{{- range $key, $value := last . }}
{{- $name := print (index $ 1) $key }}
{{- if kindIs "map" $value }}
{{- include "tinykv.flatten" (list $flat (print $name ".") $value) }}
{{- else if kindIs "slice" $value }}
{{- $_ := set $flat $name (join "," $value) }}
{{- else if not (kindIs "invalid" $value) }}
{{- $_ := set $flat $name (include "tinykv.text" $value) }}
{{- end }}
{{- end }}
{{- end }}

{{/*
The variables that connect to the cluster and hold its settings. Unlike flags, they also apply to
commands under `kubectl exec`. Takes the root, flat settings and a list of extra variables.
*/}}
{{- define "tinykv.env" -}}
{{- $env := dict "TINYKV_SCHEDULER__ENDPOINTS" (include "tinykv.schedulers" (first .)) }}
{{- if (first .).Values.tls.secretName }}
{{- range $kind, $file := dict "CA" "ca.crt" "CERT" "tls.crt" "KEY" "tls.key" }}
{{- $_ := set $env (printf "TINYKV_SECURITY__%s_PATH" $kind) (print "/etc/tinykv/tls/" $file) }}
{{- end }}
{{- end }}

{{- $labels := dict }}
{{- range $name, $value := index . 1 }}
{{- if regexMatch `^(node|server)\.labels\.` $name }}
{{- $label := (splitn "." 3 $name)._2 }}
{{- $_ := set $labels $label (print $label "=" $value) }}
{{- else if contains "." $name }}
{{- $_ := set $env (print "TINYKV_" (upper $name | replace "." "__" | replace "-" "_")) $value }}
{{- end }}
{{- end }}
{{- if and $labels (not (hasKey $env "TINYKV_NODE__LABELS")) }}
{{- $_ := set $env "TINYKV_NODE__LABELS" (values $labels | sortAlpha | join ",") }}
{{- end }}

{{- /* Extra variables come first, so that settings can refer to them. Each name appears once. */}}
{{- $extra := dict }}
{{- range last . }}{{ $_ := set $extra .name (deepCopy .) }}{{ $_ := unset $env .name }}{{ end }}
{{- range last . }}
{{- with get $extra .name }}
{{- if hasKey . "value" }}{{ $_ := set . "value" (include "tinykv.text" .value) }}{{ end }}
- {{ toJson . }}
{{- $_ := unset $extra .name }}
{{- end }}
{{- end }}
{{- range $name, $value := $env }}
- {name: {{ quote $name }}, value: {{ quote $value }}}
{{- end }}
{{- end }}

{{/* "true" if the updater is enabled. `--reuse-values` omits values that an older chart lacked. */}}
{{- define "tinykv.hasUpdater" -}}
{{ if dig "enabled" true (.Values.updater | default dict) }}true{{ end }}
{{- end }}

{{/* The service account of the nodes and the backups. */}}
{{- define "tinykv.account" -}}
{{- $account := .Values.serviceAccount | default dict }}
{{- $account.name | default (ternary "default" (include "tinykv.name" .) (not $account.create)) }}
{{- end }}

{{- define "tinykv.image" -}}
{{- $image := .Values.image }}
{{- $tag := $image.tag | default .Chart.AppVersion }}
{{- /* YAML turns 1.10 into 1.1, and 2.0 into 2. */}}
{{- if and (kindIs "float64" $tag) (not (regexMatch `^\d{2,15}$` (toJson $tag))) }}
{{- fail (printf "YAML has read image.tag as the number %s: put the tag in quotes" (toJson $tag)) }}
{{- end }}
{{- required "set image.repository to your build of packaging/Dockerfile" $image.repository -}}
:{{ include "tinykv.text" $tag }}{{ with $image.digest }}@{{ . }}{{ end }}
{{- end }}

{{/* The fields that all pods share. */}}
{{- define "tinykv.pod" -}}
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
securityContext: {{ toJson .Values.podSecurityContext }}
{{- end }}

{{/* The fields that all containers share. */}}
{{- define "tinykv.container" -}}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* The pod of a script in files/. Takes the root, the script's name and extra variables. */}}
{{- define "tinykv.scriptPod" -}}
{{- $root := first . }}
{{- $settings := dict }}
{{- include "tinykv.flatten" (list $settings "" $root.Values.settings) }}
{{- include "tinykv.pod" $root }}
nodeSelector: {{ include "tinykv.strings" $root.Values.scheduler.nodeSelector }}
tolerations: {{ toJson $root.Values.scheduler.tolerations }}
terminationGracePeriodSeconds: 1
volumes:
  - {name: tmp, emptyDir: {}}
  {{- with $root.Values.tls.secretName }}
  - name: tls
    secret: {secretName: {{ quote . }}, defaultMode: 0440}
  {{- end }}
containers:
  - name: {{ index . 1 }}
    image: {{ ($root.Values.updater).image | default (include "tinykv.image" $root) | quote }}
    {{- include "tinykv.container" $root | nindent 4 }}
    command: [bash, -c]
    args:
      - |
        {{- $root.Files.Get (printf "files/%s.sh" (index . 1)) | replace "\r" "" | trim | nindent 8 }}
    env:
      {{- include "tinykv.env" (list $root (pick $settings "security.accept-plain") (last .)) | indent 6 }}
    resources: {{ toJson (($root.Values.updater).resources | default dict) }}
    volumeMounts:
      - {name: tmp, mountPath: /tmp}
      {{- if $root.Values.tls.secretName }}
      - {name: tls, mountPath: /etc/tinykv/tls, readOnly: true}
      {{- end }}
{{- end }}

{{/* The ports of a role, by name. */}}
{{- define "tinykv.ports" -}}
{{ ternary "client: 2379" "{client: 20160, status: 20180}" (eq . "scheduler") }}
{{- end }}
