FROM python:3.15-slim-trixie
COPY . /app
WORKDIR /app
# With this short timeout, a slow payment is cut off unless oncegate stops before the API.
CMD ["python3", "-m", "gunicorn", "--bind=0.0.0.0:9000", "--threads=8", "--graceful-timeout=2", "app:application"]
