{{- define "tinykv.backupContainer" -}}
image: {{ include "tinykv.image" . | quote }}
{{ include "tinykv.container" . }}
env:
  {{- include "tinykv.env" (list . dict (.Values.extraEnv | default list)) | indent 2 }}
  {{- if .Values.backup.keySecretName }}
  - {name: TINYKV_BACKUP_KEY_FILE, value: /etc/tinykv/key/backup.key}
  {{- end }}
  {{- if .Values.backup.plaintext }}
  - {name: TINYKV_BACKUP_PLAINTEXT, value: "true"}
  {{- end }}
{{- with .Values.backup.envSecretName }}
envFrom:
  - secretRef: {name: {{ quote . }}}
{{- end }}
resources: {{ toJson .Values.backup.resources }}
volumeMounts:
  - {name: tmp, mountPath: /tmp}
  {{- if .Values.backup.claimName }}
  - {name: backups, mountPath: /backups}
  {{- end }}
  {{- if .Values.tls.secretName }}
  - {name: tls, mountPath: /etc/tinykv/tls, readOnly: true}
  {{- end }}
  {{- if .Values.backup.keySecretName }}
  - {name: key, mountPath: /etc/tinykv/key, readOnly: true}
  {{- end }}
{{- end }}

{{- $backup := .Values.backup }}
{{- if $backup.enabled }}
{{- if eq (empty $backup.claimName) (empty $backup.url) }}
{{- fail "set either backup.claimName or backup.url" }}
{{- end }}
{{- if and .Values.encryption.secretName (not (or $backup.keySecretName $backup.plaintext)) }}
{{- fail "the cluster is encrypted, so set backup.keySecretName, or accept plaintext backups with backup.plaintext=true" }}
{{- end }}
{{- $target := $backup.url | default (print "/backups/" (include "tinykv.name" .)) }}
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "tinykv.metadata" (list . "backup") | nindent 2 }}
spec:
  schedule: {{ quote $backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # 23 hours. A hung backup would otherwise block all later ones.
      activeDeadlineSeconds: 82800
      backoffLimit: 3
      template:
        metadata:
          labels: {{ include "tinykv.podLabels" (list . "backup") }}
        spec:
          {{- include "tinykv.pod" . | nindent 10 }}
          serviceAccountName: {{ include "tinykv.account" . | quote }}
          automountServiceAccountToken: false
          restartPolicy: Never
          containers:
            - name: backup
              args:
                - backup
                - {{ quote $target }}
                - --rate
                - {{ include "tinykv.text" $backup.rate | quote }}
                - --keep
                - {{ include "tinykv.text" $backup.keep | quote }}
              {{- include "tinykv.backupContainer" . | nindent 14 }}
          volumes:
            - {name: tmp, emptyDir: {}}
            {{- with $backup.claimName }}
            - name: backups
              persistentVolumeClaim: {claimName: {{ quote . }}}
            {{- end }}
            {{- if .Values.tls.secretName }}
            - name: tls
              secret:
                secretName: {{ required "with TLS, set backup.tlsSecretName" $backup.tlsSecretName | quote }}
                defaultMode: 0440
            {{- end }}
            {{- with $backup.keySecretName }}
            - name: key
              secret: {secretName: {{ quote . }}, defaultMode: 0440}
            {{- end }}
{{- end }}
