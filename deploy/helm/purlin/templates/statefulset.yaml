{{- if gt (int .Values.voters) (int .Values.replicas) }}
{{- fail (printf "voters (%d) exceeds replicas (%d): the first election needs every voter" (int .Values.voters) (int .Values.replicas)) }}
{{- end }}
{{- /*
The controller replaces the last pod even if another is not ready. An upgrade may still correct an
unfinished update, or repair a cluster without any ready pod.
*/}}
{{- if and .Values.voters (not .Values.upgradeWhileUnready) }}
{{- with (lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name).status }}
{{- $ready := int .readyReplicas }}
{{- if and (gt $ready 0) (lt $ready (int .replicas)) (eq .currentRevision .updateRevision) }}
{{- fail (printf "only %d of %d pods are ready, so an update could take the majority: repair the others, or set upgradeWhileUnready=true" $ready (int .replicas)) }}
{{- end }}
{{- end }}
{{- end }}
{{- $majorityWait := ternary (int .Values.majorityWaitSeconds) 0 (ge (int .Values.voters) 3) }}
{{- $issuer := .Values.certManagerIssuer }}
{{- $scheme := ternary "HTTPS" "HTTP" .Values.https }}
{{- $ca := ternary "/etc/purlin/credentials/ca.pem" "/etc/purlin/tls/ca.crt" (empty $issuer.name) }}
{{- $podIP := ternary "[$(POD_IP)]" "$(POD_IP)" .Values.ipv6 }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "purlin.metadata" . | nindent 2 }}
spec:
  serviceName: {{ .Release.Name }}-nodes
  replicas: {{ .Values.replicas }}
  # No pod is ready until all first voters run. Updates still restart one pod at a time, but
  # without regard to the other pods or the disruption budget: see the preStop hook.
  podManagementPolicy: Parallel
  minReadySeconds: {{ .Values.minReadySeconds }}
  selector:
    matchLabels:
      {{- include "purlin.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "purlin.labels" . | nindent 8 }}
      annotations:
        # A changed configuration restarts the pods.
        checksum/config: {{ .Values.config | sha256sum | quote }}
        kubectl.kubernetes.io/default-container: node
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ .Release.Name | quote }}
      # A Service named purlin would add variables that begin with PURLIN_.
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ add .Values.drainDelaySeconds $majorityWait .Values.drainDeadlineSeconds .Values.exitSeconds }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        {{- range list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
        - topologyKey: {{ . }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "purlin.selector" $ | nindent 14 }}
        {{- end }}
      {{- range $field := list "nodeSelector" "tolerations" "affinity" }}
      {{- with get $.Values $field }}
      {{ $field }}:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- end }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ . | quote }}
        {{- end }}
      {{- end }}
      {{- if not $issuer.name }}
      initContainers:
        # Only this container can read the key of the authority.
        - name: issue-certificate
          {{- include "purlin.container" . | nindent 10 }}
          command:
            - sh
            - -ec
            # An init container can run again in the same pod, and `issue` replaces no key.
            - |
              rm -f /etc/purlin/tls/node.key
              purlin cert issue "$POD_NAME" --ca /etc/purlin/authority --out /etc/purlin/tls
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
          volumeMounts:
            - { name: authority, mountPath: /etc/purlin/authority, readOnly: true }
            - { name: tls, mountPath: /etc/purlin/tls }
      {{- end }}
      containers:
        - name: node
          {{- include "purlin.container" . | nindent 10 }}
          command: [purlin, node, --config, /etc/purlin/config/purlin.toml]
          env:
            - name: POD_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
            - name: PURLIN_NODE__NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - { name: PURLIN_NODE__DATA_DIR, value: /data/node }
            - { name: PURLIN_NODE__DRAIN_DEADLINE, value: {{ .Values.drainDeadlineSeconds }}s }
            - { name: PURLIN_CLUSTER__NAME, value: {{ .Release.Name | quote }} }
            - { name: PURLIN_CLUSTER__BIND, value: "{{ $podIP }}:7400" }
            - { name: PURLIN_DISCOVERY__KUBERNETES_SERVICE, value: {{ .Release.Name }}-nodes }
            # All addresses, because `kubectl port-forward` connects to loopback.
            - { name: PURLIN_HTTP__BIND, value: "{{ ternary "[::]" "0.0.0.0" .Values.ipv6 }}:4900" }
            {{- if .Values.https }}
            - { name: PURLIN_HTTP__TLS, value: "true" }
            {{- end }}
            - { name: PURLIN_HTTP__LOOPBACK, value: token }
            - { name: PURLIN_HTTP__TOKEN_FILE, value: /etc/purlin/credentials/token }
            - { name: PURLIN_GOSSIP__KEY_FILE, value: /etc/purlin/credentials/gossip.key }
            - { name: PURLIN_TLS__CA, value: {{ $ca }} }
            {{- if $issuer.name }}
            - { name: PURLIN_TLS__CERT, value: /etc/purlin/tls/tls.crt }
            - { name: PURLIN_TLS__KEY, value: /etc/purlin/tls/tls.key }
            {{- else }}
            - { name: PURLIN_TLS__CERT, value: /etc/purlin/tls/node.pem }
            - { name: PURLIN_TLS__KEY, value: /etc/purlin/tls/node.key }
            {{- end }}
            {{- if .Values.voters }}
            - { name: PURLIN_RAFT__VOTERS, value: {{ include "purlin.voters" . | quote }} }
            {{- if .Values.autopilot }}
            - { name: PURLIN_RAFT__AUTOPILOT, value: "true" }
            {{- end }}
            {{- if .Values.founded }}
            - { name: PURLIN_RAFT__FOUNDED, value: "true" }
            {{- end }}
            {{- end }}
            # For the preStop hook and `kubectl exec`.
            {{- if .Values.https }}
            - { name: PURLIN_NODE, value: "https://$(PURLIN_NODE__NAME)@{{ $podIP }}:4900" }
            - { name: PURLIN_CA_FILE, value: {{ $ca }} }
            {{- else }}
            - { name: PURLIN_NODE, value: "http://{{ $podIP }}:4900" }
            {{- end }}
            - { name: PURLIN_TOKEN_FILE, value: /etc/purlin/credentials/token }
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - { name: http, containerPort: 4900, protocol: TCP }
            - { name: cluster, containerPort: 7400, protocol: TCP }
            - { name: gossip, containerPort: 7400, protocol: UDP }
          # A node reads its logs and snapshots before it serves. This allows ten minutes.
          startupProbe:
            httpGet: { path: /v1/health/live, port: http, scheme: {{ $scheme }} }
            periodSeconds: 2
            failureThreshold: 300
          # Not readiness: all nodes are unready without a majority, and a restart does not help.
          livenessProbe:
            httpGet: { path: /v1/health/live, port: http, scheme: {{ $scheme }} }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /v1/health/ready, port: http, scheme: {{ $scheme }} }
            periodSeconds: 2
            timeoutSeconds: 2
          lifecycle:
            # The hook must not wait for the drain: the node's exit would kill it, and Kubernetes
            # would report a failed hook. The SIGTERM that follows joins the drain, or starts it.
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  # The node keeps its vote for as long as the majority needs it, up to a limit. An image
                  # before 0.1.3 has no `safe-to-stop`, so the drain waits too.
                  - |
                    sleep {{ .Values.drainDelaySeconds }}
                    end=$((`date +%s` + {{ $majorityWait }}))
                    {{- if $majorityWait }}
                    purlin safe-to-stop "$PURLIN_NODE__NAME" --wait {{ $majorityWait }}s --hold {{ add .Values.drainDeadlineSeconds .Values.exitSeconds 60 }}s
                    {{- end }}
                    until refusal=`purlin drain --no-wait --output json 2>&1`; do
                      case $refusal in
                        *needs_majority*) [ `date +%s` -lt $end ] && sleep 1 && continue ;;
                      esac
                      exec purlin drain --force --no-wait
                    done
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: tmp, mountPath: /tmp }
            - { name: config, mountPath: /etc/purlin/config, readOnly: true }
            - { name: credentials, mountPath: /etc/purlin/credentials, readOnly: true }
            - { name: tls, mountPath: /etc/purlin/tls, readOnly: true }
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        - name: config
          configMap:
            name: {{ .Release.Name | quote }}
        - name: credentials
          secret:
            secretName: {{ include "purlin.secret" . | quote }}
            # 0440: the node refuses a key that all users can read.
            defaultMode: 288
            items:
              - { key: gossip.key, path: gossip.key }
              - { key: token, path: token }
              {{- if not $issuer.name }}
              - { key: ca.pem, path: ca.pem }
              {{- end }}
        {{- if $issuer.name }}
        - name: tls
          csi:
            driver: csi.cert-manager.io
            readOnly: true
            volumeAttributes:
              csi.cert-manager.io/issuer-name: {{ $issuer.name | quote }}
              csi.cert-manager.io/issuer-kind: {{ $issuer.kind | quote }}
              csi.cert-manager.io/dns-names: ${POD_NAME}
              csi.cert-manager.io/key-usages: digital signature,server auth,client auth
              csi.cert-manager.io/fs-group: "10001"
        {{- else }}
        - name: tls
          emptyDir:
            medium: Memory
        - name: authority
          secret:
            secretName: {{ include "purlin.secret" . | quote }}
            defaultMode: 288
            items:
              - { key: ca.pem, path: ca.pem }
              - { key: ca.key, path: ca.key }
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
