{{- $name := include "tinykv.name" . }}
{{- $domain := include "tinykv.domain" . }}
{{- range $role := list "scheduler" "store" }}
{{- $values := get $.Values $role }}
{{- $labels := include "tinykv.labels" (list $ $role) }}
{{- $probePort := ternary "client" "status" (eq $role "scheduler") }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "tinykv.metadata" (list $ $role) | nindent 2 }}
spec:
  serviceName: {{ $name }}-{{ $role }}
  replicas: {{ $values.replicas }}
  # A pod is ready only with a quorum, so the first pod cannot become ready alone. Rolling updates
  # still replace one pod at a time.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {partition: {{ $values.partition }}}
  selector:
    matchLabels:
      {{- $labels | nindent 6 }}
  template:
    metadata:
      labels:
        {{- $labels | nindent 8 }}
      annotations: {{ toJson $values.podAnnotations }}
    spec:
      {{- include "tinykv.pod" $ | nindent 6 }}
      terminationGracePeriodSeconds: 60
      nodeSelector: {{ toJson $values.nodeSelector }}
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
          {{- include "tinykv.container" $ | nindent 10 }}
          args:
            - start
            - --roles={{ $role }}
            {{- range list $.Values.settings $values.settings }}
            {{- with include "tinykv.settings" (list "" .) }}{{ trim . | nindent 12 }}{{ end }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- include "tinykv.clientEnv" $ | nindent 12 }}
            {{- if $.Values.tls.secretName }}
            - {name: TINYKV_SECURITY__ROLES_PATH, value: /etc/tinykv/roles/roles.toml}
            {{- end }}
            {{- if $.Values.encryption.secretName }}
            - {name: TINYKV_SECURITY__ENCRYPTION__KEY_FILE, value: /etc/tinykv/key/data.key}
            {{- end }}
            {{- if eq $role "scheduler" }}
            - name: TINYKV_NODE__NAME
              value: $(POD_NAME)
            - name: TINYKV_SCHEDULER__ADVERTISE_ADDR
              value: $(POD_NAME).{{ $name }}-scheduler.{{ $domain }}:2379
            - name: TINYKV_SCHEDULER__INITIAL_CLUSTER
              value: {{ include "tinykv.schedulers" $ }}
            - name: TINYKV_REPLICATION__LOCATION_LABELS
              value: zone,host
            - name: TINYKV_HTTP__ALLOWED_HOSTS
              {{- $service := print $name "." $.Release.Namespace }}
              value: {{ $name }},{{ $service }},{{ $service }}.svc,{{ $name }}.{{ $domain }}
            {{- else }}
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            # Empty unless Kubernetes copies the node's zone label to the pod.
            - name: ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - name: TINYKV_NODE__LABELS
              value: zone=$(ZONE),host=$(NODE_NAME)
            - name: TINYKV_SERVER__ADVERTISE_ADDR
              value: $(POD_NAME).{{ $name }}-store.{{ $domain }}:20160
            {{- end }}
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
          requests: {storage: {{ quote $values.storage.size }}}
{{- end }}
