{{/* The settings that the chart derives. Takes the root, the role and the zone of the StatefulSet. */}}
{{- define "tinykv.defaultSettings" -}}
{{- $root := first . }}
{{- $name := include "tinykv.name" $root }}
{{- $domain := include "tinykv.domain" $root }}
{{- if $root.Values.tls.secretName }}
security.roles-path: /etc/tinykv/roles/roles.toml
{{- end }}
{{- if $root.Values.encryption.secretName }}
security.encryption.key-file: /etc/tinykv/key/data.key
{{- end }}
{{- if eq (index . 1) "scheduler" }}
{{- $service := print $name "." $root.Release.Namespace }}
node.name: $(POD_NAME)
scheduler.advertise-addr: $(POD_NAME).{{ $name }}-scheduler.{{ $domain }}:2379
scheduler.initial-cluster: {{ include "tinykv.schedulers" $root }}
replication.location-labels: zone,host
http.allowed-hosts: {{ $name }},{{ $service }},{{ $service }}.svc,{{ $name }}.{{ $domain }}
http.data-api: true
{{- else }}
node.labels.zone: {{ last . | default "$(ZONE)" | quote }}
node.labels.host: $(NODE_NAME)
server.advertise-addr: $(POD_NAME).{{ $name }}-store.{{ $domain }}:20160
{{- end }}
{{- end }}

{{- $name := include "tinykv.name" . }}
{{- range $role := list "scheduler" "store" }}
{{- $values := get $.Values $role }}
{{- $labels := include "tinykv.labels" (list $ $role) }}
{{- $probePort := ternary "client" "status" (eq $role "scheduler") }}
{{- range $setName, $set := include "tinykv.sets" (list $ $role) | fromJson }}
{{- $zoneLabel := ternary (dict) (dict "tinykv/zone" $set.zone) (empty $set.zone) }}
{{- $zoneSelector := ternary (dict) (dict "topology.kubernetes.io/zone" $set.zone) (empty $set.zone) }}
{{- $settings := include "tinykv.defaultSettings" (list $ $role $set.zone) | fromYaml }}
{{- include "tinykv.flatten" (list $settings "" $.Values.settings) }}
{{- include "tinykv.flatten" (list $settings "" $values.settings) }}
{{- if not (or $.Values.tls.secretName (eq (get $settings "security.insecure") "true")) }}
{{- fail "set tls.secretName, or set settings.security.insecure=true to give every pod full access" }}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $setName }}
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
  annotations: {tinykv/partition: {{ quote $values.partition }}}
spec:
  serviceName: {{ $name }}-{{ $role }}
  replicas: {{ $set.replicas }}
  # A pod is ready only with a quorum, so the first pod cannot become ready alone.
  podManagementPolicy: Parallel
  updateStrategy:
    {{- if include "tinykv.hasUpdater" $ }}
    type: OnDelete
    {{- else }}
    type: RollingUpdate
    rollingUpdate: {partition: {{ $values.partition }}}
    {{- end }}
  selector:
    matchLabels: {{ merge (fromYaml $labels) $zoneLabel | toJson }}
  template:
    metadata:
      labels: {{ merge (include "tinykv.podLabels" (list $ $role) | fromJson) $zoneLabel | toJson }}
      annotations: {{ include "tinykv.strings" $values.podAnnotations }}
    spec:
      {{- include "tinykv.pod" $ | nindent 6 }}
      serviceAccountName: {{ include "tinykv.account" $ | quote }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 60
      nodeSelector: {{ include "tinykv.strings" (merge $zoneSelector ($values.nodeSelector | default dict)) }}
      tolerations: {{ toJson $values.tolerations }}
      priorityClassName: {{ quote $values.priorityClassName }}
      affinity:
        podAntiAffinity:
          {{- if eq $.Values.spreadAcrossNodes "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  {{- $labels | nindent 18 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- $labels | nindent 20 }}
          {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" (eq $.Values.spreadAcrossZones "required") }}
          labelSelector:
            matchLabels:
              {{- $labels | nindent 14 }}
      containers:
        - name: {{ $role }}
          image: {{ include "tinykv.image" $ | quote }}
          {{- include "tinykv.container" $ | nindent 10 }}
          args:
            - start
            - --roles={{ $role }}
            {{- /* Some of PD's names have no section, and therefore no variable. */}}
            {{- range $setting, $value := $settings }}
            {{- if not (contains "." $setting) }}
            - {{ printf "--config=%s=%s" $setting $value | quote }}
            {{- end }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            # Empty unless Kubernetes copies the node's zone label to the pod.
            - name: ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            {{- $extra := concat ($.Values.extraEnv | default list) ($values.extraEnv | default list) }}
            {{- include "tinykv.env" (list $ $settings $extra) | indent 12 }}
          ports:
            {{- range $portName, $port := include "tinykv.ports" $role | fromYaml }}
            - {name: {{ $portName }}, containerPort: {{ $port }}}
            {{- end }}
          # The probes use plaintext even with TLS, because the kubelet has no client certificate.
          # A node is live while it waits for other nodes or replays its log.
          livenessProbe:
            httpGet: {path: /livez, port: {{ $probePort }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: {{ $probePort }}}
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 3
          resources: {{ toJson $values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/tinykv}
            - {name: tmp, mountPath: /tmp}
            {{- if $.Values.tls.secretName }}
            - {name: tls, mountPath: /etc/tinykv/tls, readOnly: true}
            - {name: roles, mountPath: /etc/tinykv/roles, readOnly: true}
            {{- end }}
            {{- if $.Values.encryption.secretName }}
            - {name: key, mountPath: /etc/tinykv/key, readOnly: true}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- with $.Values.tls.secretName }}
        - name: tls
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        - name: roles
          configMap: {name: {{ $name }}-roles}
        {{- end }}
        {{- with $.Values.encryption.secretName }}
        - name: key
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ include "tinykv.text" $values.storage.size | quote }}}
{{- end }}
{{- end }}
