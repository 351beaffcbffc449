# A peer in a container. launch/docs/src/join.md shows how to build and start it.
FROM python:3.13-slim
# With GPU=1, pip adds all of PyTorch's libraries for GPUs. libtorch loads two small ones also without a GPU.
ARG GPU=0
RUN --mount=type=bind,target=/dist pip install --no-cache-dir $([ "$GPU" = 1 ] || echo --no-deps) \
    torch==2.13.0 nvidia-cuda-runtime==13.0.96 nvidia-cuda-cupti==13.0.85 /dist/murmur_train-*.whl
# A new volume takes the owner of this folder. The peer needs no other rights.
RUN useradd -m murmur && install -d -o murmur /data
USER murmur
ENV MURMUR_DIR=/data
VOLUME /data
ENTRYPOINT ["murmur"]
