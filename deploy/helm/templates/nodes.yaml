{{- $name := include "raftd.name" . }}
{{- $restore := .Values.restore }}
{{- $restores := or $restore.url $restore.claim }}
{{- $host := printf "$(POD).%s.svc" .Release.Namespace }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "raftd.metadata" (list . "node" "") | nindent 2 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-nodes
  # No node is ready before a majority runs.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "raftd.selector" (list . "node") | nindent 6 }}
  template:
    {{- include "raftd.pod" (list . "node" .Values.node) | nindent 4 }}
      {{- include "raftd.spread" (list . "node") | nindent 6 }}
      {{- if $restores }}
      initContainers:
        - name: restore
          {{- include "raftd.container" (list . .Values.node) | nindent 10 }}
          command:
            - sh
            - -ec
            - |
              cd /var/lib/raftd
              if [ -e data ] && [ ! -e restore.db ]; then
                exit
              elif clientctl member list --consistency s 2>/dev/null; then
                echo 'the cluster exists, so this node gets its data from the members'
                rm -f restore.db
              elif [ ! -e restore.db ]; then
                rm -rf restoring && mkdir restoring
                clientctl backup restore "$@" restoring/restore.db
                mv restoring/restore.db . && rm -r restoring
              fi
            - restore
          args:
            {{- include "raftd.storageArgs" $restore | nindent 12 }}
            {{- with $restore.revision }}
            - --rev={{ int64 . }}
            {{- end }}
            {{- with $restore.time }}
            - {{ printf "--to=%s" . | quote }}
            {{- end }}
            {{- with $restore.timeline }}
            - --timeline={{ int64 . }}
            {{- end }}
          env: {{- include "raftd.clientctlEnv" (include "raftd.nodeEndpoints" .) | nindent 12 }}
          {{- with $restore.credentialsSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftd}
            {{- if $restore.claim }}
            - {name: backup, mountPath: /backup, readOnly: true}
            {{- end }}
            {{- include "raftd.mounts" (list "root") | nindent 12 }}
      {{- end }}
      containers:
        - name: raftd
          {{- include "raftd.container" (list . .Values.node) | nindent 10 }}
          command:
            - sh
            - -ec
            - |
              trap exit TERM
              data=/var/lib/raftd/data
              ask='import sys, urllib.request as web; web.build_opener(web.ProxyHandler({})).open(sys.argv[1], timeout=2)'
              while [ ! -e $data/log.mdb ] || [ -e $data/NO-DATA ]; do
                if python3 -c "$ask" http://{{ $name }}-founding.{{ .Release.Namespace }}.svc:2382/found 2>/dev/null; then
                  mkdir -p $data && touch $data/NEW-CLUSTER
                  break
                fi
                clientctl member list --consistency s >/dev/null 2>&1 && break
                echo 'this node has no data, and is waiting for the cluster; if all volumes are lost, restore a backup into a new release'
                sleep 1
              done
              {{- if $restores }}
              file=/var/lib/raftd/restore.db
              [ ! -e $file ] || set -- --restore=$file --bump-revision=auto "$@"
              {{- end }}
              exec raftd "$@"
            - raftd
          args:
            - --name=$(POD)
            - --data-dir=/var/lib/raftd/data
            - --listen-client-urls=https://0.0.0.0:2379
            - --listen-peer-urls=https://0.0.0.0:2380
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --advertise-client-urls=https://{{ $host }}:2379
            - --initial-advertise-peer-urls=https://{{ $host }}:2380
            - --initial-cluster={{ include "raftd.members" . }}
            - --initial-cluster-token={{ $name }}
            # Only the file NEW-CLUSTER lets a node bootstrap a cluster; see founding.yaml.
            - --initial-cluster-state=existing
            # A volume outlives its member, and is used again when the cluster grows.
            - --rejoin-if-removed
            # Pods share their processors.
            - --heartbeat-interval=100
            - --election-timeout=1000
            - --cert-file=/tls/server/tls.crt
            - --key-file=/tls/server/tls.key
            - --trusted-ca-file=/tls/server/ca.crt
            - --client-cert-auth
            - --peer-cert-file=/tls/peer/tls.crt
            - --peer-key-file=/tls/peer/tls.key
            - --peer-trusted-ca-file=/tls/peer/ca.crt
            # A peer connects from its pod's address, which no certificate names.
            - --peer-skip-client-san-verification
            - --peer-cert-allowed-cn={{ $name }}.peer
            {{- range .Values.node.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- include "raftd.clientctlEnv" (include "raftd.nodeEndpoints" .) | nindent 12 }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          {{- include "raftd.probes" . | nindent 10 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftd}
            {{- include "raftd.mounts" (list "server" "peer" "root") | nindent 12 }}
      volumes:
        {{- include "raftd.volumes" (list . "server" "peer" "root") | nindent 8 }}
        {{- with $restore.claim }}
        - name: backup
          persistentVolumeClaim: {claimName: {{ quote . }}, readOnly: true}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.node.volume.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.node.volume.size }}}
