# Scrape targets for three-node regions.
- targets: [us-east-1:8101, us-east-2:8101, us-east-3:8101]
  labels: {region: us-east}
- targets: [eu-west-1:8101, eu-west-2:8101, eu-west-3:8101]
  labels: {region: eu-west}
- targets: [ap-south-1:8101, ap-south-2:8101, ap-south-3:8101]
  labels: {region: ap-south}
