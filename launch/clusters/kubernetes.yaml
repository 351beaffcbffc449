# One peer for each pod of a Job.
#
# It needs the image of launch/Dockerfile, and a claim `murmur` with the access mode ReadWriteMany and file locks. The volume
# holds run.toml and the text. For GPUs, build the image with `--build-arg GPU=1`, and give the container a limit such as
# `nvidia.com/gpu: 1`.
apiVersion: batch/v1
kind: Job
metadata:
  name: murmur
spec:
  parallelism: 16
  completions: 16
  completionMode: Indexed
  backoffLimitPerIndex: 6
  # A replacement starts when the old pod has ended, and so finds its slot free.
  podReplacementPolicy: Failed
  podFailurePolicy:
    rules:
      # Preemption is no failure.
      - action: Ignore
        onPodConditions:
          - type: DisruptionTarget
            status: "True"
      - action: Ignore
        onExitCodes: { operator: In, values: [143] }
      # Another start is of no use after wrong input (2), a ban (3) or a ruined model (4).
      - action: FailIndex
        onExitCodes: { operator: In, values: [2, 3, 4] }
  template:
    spec:
      restartPolicy: Never
      # A peer may need 45 seconds to hand over its votes.
      terminationGracePeriodSeconds: 90
      securityContext:
        runAsUser: 1000
        # A new volume may belong to root. Its owner is changed once, so that the peers' keys stay private.
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch
      containers:
        - name: murmur
          # Load this image on every node, or name your own registry. A node without the image asks Docker Hub for this name.
          image: murmur
          imagePullPolicy: IfNotPresent
          # The image sets MURMUR_DIR, which would count as --dir. Without it, a pod takes a slot in the folder.
          command: [env, -u, MURMUR_DIR, murmur]
          args: [new, /shared/run.toml, --meet, /shared/run1, --relay, none, --threads, "8"]
          resources:
            requests: { cpu: "8", memory: 16Gi }
          volumeMounts:
            - { name: shared, mountPath: /shared }
      volumes:
        - name: shared
          persistentVolumeClaim: { claimName: murmur }
