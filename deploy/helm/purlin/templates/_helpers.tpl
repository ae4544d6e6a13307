{{- define "purlin.selector" -}}
app.kubernetes.io/name: purlin
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "purlin.labels" -}}
{{ include "purlin.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
{{- end }}

{{/* The metadata of an object that is named after the release. */}}
{{- define "purlin.metadata" -}}
name: {{ .Release.Name | quote }}
namespace: {{ .Release.Namespace | quote }}
labels:
  {{- include "purlin.labels" . | nindent 2 }}
{{- end }}

{{- define "purlin.secret" -}}
{{ .Values.credentialsSecret | default (printf "%s-credentials" .Release.Name) }}
{{- end }}

{{/* The names of the initial voters, separated by commas. */}}
{{- define "purlin.voters" -}}
{{- range $index := until (int .Values.voters) }}{{ if $index }},{{ end }}{{ $.Release.Name }}-{{ $index }}{{ end }}
{{- end }}

{{/* The fields that both containers have. */}}
{{- define "purlin.container" -}}
image: "{{ required "set image.repository: Purlin publishes no image, so build the Dockerfile and push it" .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
resources:
  {{- toYaml .Values.resources | nindent 2 }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}
