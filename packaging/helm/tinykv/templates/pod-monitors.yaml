{{- if (.Values.podMonitor).enabled }}
{{- $monitor := .Values.podMonitor }}
{{- range $role, $port := dict "scheduler" "client" "store" "status" }}
{{- $labels := include "tinykv.labels" (list $ $role) }}
---
# Prometheus names the job after this object. The alert rules need "tinykv" in that name.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "tinykv.name" $ }}-{{ $role }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{ include "tinykv.strings" (merge (fromYaml $labels) ($monitor.labels | default dict)) }}
spec:
  selector:
    matchLabels:
      {{- $labels | nindent 6 }}
  podMetricsEndpoints:
    - port: {{ $port }}
      interval: {{ $monitor.interval | default "15s" | quote }}
      # A pod's IP address changes with every restart.
      relabelings:
        - {sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
      {{- if $.Values.tls.secretName }}
      {{- $secret := required "with TLS, set podMonitor.tlsSecretName" $monitor.tlsSecretName | quote }}
      scheme: https
      tlsConfig:
        serverName: {{ include "tinykv.name" $ }}
        ca: {secret: {name: {{ $secret }}, key: ca.crt}}
        cert: {secret: {name: {{ $secret }}, key: tls.crt}}
        keySecret: {name: {{ $secret }}, key: tls.key}
      {{- end }}
{{- end }}
{{- end }}
