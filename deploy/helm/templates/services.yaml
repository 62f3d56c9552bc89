apiVersion: v1
kind: Service
metadata:
  {{- include "raftd.metadata" (list . "proxy" "") | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "raftd.selector" (list . "proxy") | nindent 4 }}
  ports:
    - {name: client, port: {{ .Values.service.port }}, targetPort: client}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "raftd.metadata" (list . "node" "-nodes") | nindent 2 }}
spec:
  clusterIP: None
  selector: {{- include "raftd.selector" (list . "node") | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
{{- /*
Each node has a Service of its own, whose address outlives the pod. DNS caches keep a pod's former address for half a minute,
in which a rolling restart can replace all pods.
*/}}
{{- range until (int .Values.replicas) }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "raftd.metadata" (list $ "node" (printf "-%d" .)) | nindent 2 }}
spec:
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ include "raftd.name" $ }}-{{ . }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
{{- end }}
