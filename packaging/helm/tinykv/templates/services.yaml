{{- define "tinykv.ipFamilies" }}
{{- range $field, $value := .Values.service }}
{{- with $value }}
  {{ $field }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}
# The address for clients and the dashboard. It leads only to ready schedulers.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "tinykv.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels:
    {{- include "tinykv.labels" (list . "client") | nindent 4 }}
spec:
  {{- include "tinykv.ipFamilies" $ }}
  selector:
    {{- include "tinykv.labels" (list . "scheduler") | nindent 4 }}
  ports:
    - {name: client, port: 2379}
{{- range $role := list "scheduler" "store" }}
---
# Gives each {{ $role }} a stable DNS name.
apiVersion: v1
kind: Service
metadata:
  {{- include "tinykv.metadata" (list $ $role) | nindent 2 }}
spec:
  {{- include "tinykv.ipFamilies" $ }}
  clusterIP: None
  # A pod becomes ready only after its peers have reached it.
  publishNotReadyAddresses: true
  selector:
    {{- include "tinykv.labels" (list $ $role) | nindent 4 }}
  ports:
    {{- range $portName, $port := include "tinykv.ports" $role | fromYaml }}
    - {name: {{ $portName }}, port: {{ $port }}}
    {{- end }}
{{- end }}
