{{- if (.Values.serviceAccount).create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "tinykv.account" . | quote }}
  namespace: {{ quote .Release.Namespace }}
  annotations: {{ include "tinykv.strings" .Values.serviceAccount.annotations }}
{{- end }}
