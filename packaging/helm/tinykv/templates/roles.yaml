{{- if .Values.tls.secretName }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "tinykv.metadata" (list . "roles") | nindent 2 }}
data:
  roles.toml: |
    {{- range $name, $role := .Values.tls.roles }}
    {{ quote $name }} = {{ quote $role }}
    {{- end }}
{{- end }}
