# The existing server that the PostgreSQL example assumes. oncegate's role is not a superuser.
apiVersion: v1
kind: Pod
metadata:
  name: postgresql
  labels: { app: postgresql }
spec:
  terminationGracePeriodSeconds: 1
  securityContext:
    runAsNonRoot: true
    runAsUser: 999
    seccompProfile: { type: RuntimeDefault }
  containers:
    - name: postgresql
      image: postgres
      command:
        - sh
        - -ec
        - |
          initdb --no-sync --locale=C --encoding=UTF8
          echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
          postgres --single postgres <<SQL
          CREATE ROLE oncegate LOGIN PASSWORD '$PASSWORD';
          CREATE DATABASE oncegate OWNER oncegate;
          SQL
          exec postgres -h '*' -k /tmp
      env:
        - { name: PGDATA, value: /tmp/data }
        - name: PASSWORD
          valueFrom: { secretKeyRef: { name: oncegate, key: store-password } }
      readinessProbe:
        tcpSocket: { port: 5432 }
        periodSeconds: 2
        timeoutSeconds: 30
      resources: { requests: { cpu: 50m } }
      volumeMounts:
        - { name: data, mountPath: /tmp }
      securityContext:
        allowPrivilegeEscalation: false
        capabilities: { drop: [ALL] }
  volumes:
    - name: data
      emptyDir: {}
---
apiVersion: v1
kind: Service
metadata:
  name: postgresql
spec:
  selector: { app: postgresql }
  ports:
    - port: 5432
