apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "raftd.metadata" (list . "proxy" "-proxy") | nindent 2 }}
spec:
  replicas: {{ .Values.proxy.replicas }}
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels: {{- include "raftd.selector" (list . "proxy") | nindent 6 }}
  template:
    {{- include "raftd.pod" (list . "proxy" .Values.proxy) | nindent 4 }}
      {{- include "raftd.spread" (list . "proxy") | nindent 6 }}
      containers:
        - name: proxyd
          {{- include "raftd.container" (list . .Values.proxy) | nindent 10 }}
          command: [proxyd]
          args:
            - --endpoints={{ include "raftd.nodeEndpoints" . }}
            - --listen-addr=0.0.0.0:2379
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --cert-file=/tls/server/tls.crt
            - --key-file=/tls/server/tls.key
            - --trusted-ca-file=/tls/server/ca.crt
            - --client-cert-auth
            - --cert=/tls/proxy/tls.crt
            - --key=/tls/proxy/tls.key
            - --cacert=/tls/proxy/ca.crt
            {{- range .Values.proxy.extraArgs }}
            - {{ quote . }}
            {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: metrics, containerPort: 2381}
          {{- include "raftd.probes" . | nindent 10 }}
          lifecycle:
            # Serve until the Service sends no new connections here.
            preStop: {exec: {command: [sleep, "5"]}}
          volumeMounts: {{- include "raftd.mounts" (list "server" "proxy") | nindent 12 }}
      volumes: {{- include "raftd.volumes" (list . "server" "proxy") | nindent 8 }}
